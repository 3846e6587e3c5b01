"""The steps that say what is tested: the machine, and the models, which they write unless they exist."""

import os
from importlib.metadata import version

import psutil

from benchmarks.gpu.report import Check
from benchmarks.gpu.rig import Rig
from benchmarks.gpu.sizes import LLAMA_1B, LLAMA_8B, QWEN_27B
from benchmarks.interpreter import describe_python
from dsd_core.sizes import format_bytes
from dsd_engine.loader.find import find_model
from testbed.emulation.virtual_gpu.hollow_model import HollowModel


def machine(rig: Rig) -> None:
    card, ram = rig.card, psutil.virtual_memory().total
    rig.report(Check("Card", f"{card.name}, {format_bytes(card.total_bytes)}, with {format_bytes(card.used_bytes())} in use"))
    rig.report(Check("Memory bandwidth of a copy, read and written", f"{card.bandwidth() / 1e9:,.0f} GB/s"))
    rig.report(Check("Host", f"{len(os.sched_getaffinity(0))} CPU threads, {format_bytes(ram)} of RAM"))
    packages = ", ".join(f"{name} {version(name)}" for name in ("dsd", "torch", "transformers"))
    rig.report(Check("Software", f"{packages}; {describe_python()}"))


def pytorch_models(rig: Rig) -> None:
    pairs = ("Target", rig.sizes.target, "Llama 3.1 8B", LLAMA_8B), ("Drafter", rig.sizes.drafter, "Llama 3.2 1B", LLAMA_1B)
    for role, checkpoint, name, real in pairs:
        rig.checkpoint(checkpoint)
        rig.report(Check(role, f"{_likeness(checkpoint.shape, name, real)}, in bf16: {format_bytes(checkpoint.nbytes)}"))


def llama_models(rig: Rig) -> None:
    rig.report(Check("Build", find_model(str(rig.gguf())).runtime(rig.card.device).build))
    likeness = _likeness(rig.sizes.hybrid, "the README's 27B", QWEN_27B)
    rig.report(Check("Target", f"{likeness}, in Q4_K_M with an MTP head: {format_bytes(rig.sizes.hybrid_bytes)}"))


def _likeness(model: HollowModel, name: str, real: HollowModel) -> str:
    if model.width != real.width:
        return f"{model.layers} tiny layers"
    return f"the shapes of {name}, with {model.layers} of its {real.layers} layers"

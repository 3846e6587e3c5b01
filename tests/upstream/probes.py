"""Checks DSD's layouts, constants and signatures against llama.cpp's headers, with a small compiled program."""

import ctypes as C
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.native import devices, layouts, other_processes, private_abi
from dsd_engine.llama_cpp.tokenizer import token_table
from dsd_engine.llama_cpp.worker import (
    batched_copies,
    error_log,
    graph_outputs,
    graph_runner,
    idle_head,
    loaded_vocabulary,
    mtmd,
    plain_passes,
    tensor_placement,
)
from dsd_engine.llama_cpp.worker.embeddings import blas
from dsd_engine.llama_cpp.worker.heads import context as head_context
from tests.upstream.functions import SINCE_1_0, called_functions
from tests.upstream.source import Source

FOLDERS = ("include", "src", "ggml/include", "ggml/src", "tools/mtmd")
HEADERS = ("llama.h", "llama-ext.h", "gguf.h", "ggml-cpu.h", "ggml-impl.h", "ggml-backend-impl.h", "mtmd.h")
PREAMBLE = """
#include <cstddef>
#include <cstdio>
#define MEMBER(type, member) (((struct type *) 0)->member)
template <class Result, class... Arguments> char (&arguments(Result (*)(Arguments...)))[sizeof...(Arguments) + 1];
#define ARGUMENTS(function) (sizeof arguments(function) - 1)
"""
SPLIT_STRUCT = re.compile(r"^struct ggml_backend_sched_split \{.*?^\};", re.MULTILINE | re.DOTALL)
"""This one is in no header."""

CONSTANTS = {
    "GGML_STATUS_SUCCESS": graph_runner.SUCCESS,
    "GGML_STATUS_FAILED": graph_runner.FAILED,
    "GGML_TENSOR_FLAG_COMPUTE": graph_runner.COMPUTE_FLAG,
    "GGML_TENSOR_FLAG_OUTPUT": graph_outputs.FLAG_OUTPUT,
    "GGML_BACKEND_BUFFER_USAGE_COMPUTE": batched_copies.COMPUTE_USAGE,
    "GGML_TYPE_F32": layouts.F32,
    "GGML_OP_NONE": idle_head.OP_NONE,
    "GGML_MAX_SRC": idle_head.MAX_SOURCES,
    "GGML_N_TASKS_MAX": blas.ALL_THREADS,
    "GGML_LOG_LEVEL_WARN": error_log.WARNING,
    "GGML_LOG_LEVEL_ERROR": error_log.ERROR,
    "GGML_LOG_LEVEL_CONT": error_log.CONTINUED,
    "GGML_BACKEND_DEVICE_TYPE_CPU": devices.CPU,
    "GGML_BACKEND_DEVICE_TYPE_GPU": devices.GPU,
    "GGML_BACKEND_DEVICE_TYPE_IGPU": devices.INTEGRATED,
    "GGML_BACKEND_DEVICE_TYPE_ACCEL": devices.ACCELERATOR,
    "LLAMA_CONTEXT_TYPE_MTP": head_context.MTP_CONTEXT,
    "LLAMA_LAZY_MODE_ON": tensor_placement.LAZY_MODE_ON,
    "LLAMA_LOAD_MODE_NONE": mtmd.NO_MMAP,
    "LLAMA_ROPE_SCALING_TYPE_YARN": layouts.ROPE_SCALING_YARN,
    "LLAMA_TOKEN_ATTR_UNKNOWN": token_table.UNKNOWN,
    "LLAMA_TOKEN_ATTR_UNUSED": token_table.UNUSED,
    "LLAMA_TOKEN_ATTR_CONTROL": token_table.CONTROL,
    "LLAMA_TOKEN_ATTR_USER_DEFINED": token_table.USER_DEFINED,
    "LLAMA_TOKEN_ATTR_BYTE": token_table.BYTE,
}
HOOK_ARGUMENTS = {
    "iface.init_backend": 2,
    "iface.supports_op": 2,
    "iface.get_tensor_async": 5,
    "iface.graph_compute": 2,
    "iface.graph_optimize": 3,
    "iface.alloc_buffer": 2,
    "iface.get_base": 1,
    "iface.set_tensor": 5,
    "iface.get_tensor": 5,
}
"""The arguments that DSD's hook in each slot passes on to the original function."""


@dataclass(frozen=True, slots=True)
class Probe:
    """A constant C++ expression for a `quantity` of `subject`, and the value that DSD assumes."""

    quantity: str
    subject: str
    expression: str
    assumed: int
    may_be_less: bool = False

    def failure(self, found: int | None) -> str | None:
        if found is None:
            return f"{self.subject} is gone"
        if found == self.assumed or (self.may_be_less and found < self.assumed):
            return None
        assumed = f"at most {self.assumed}" if self.may_be_less else self.assumed
        return f"the {self.quantity} of {self.subject} is {found}, and DSD assumes {assumed}"


def all_probes(release: layouts.Release) -> list[Probe]:
    probes = [*_private_probes(), *_public_probes(release)]
    probes += [Probe("value", name, name, value) for name, value in CONSTANTS.items()]
    for name, count in called_functions().items():
        if name not in SINCE_1_0 or release.quirks.rolls_back_states:
            probes.append(Probe("argument count", name, f"ARGUMENTS(&{name})", count))
    return probes


def layout_failures(source: Source) -> list[str]:
    """Return a line for each assumption that the source contradicts. Raises UsageError if its headers do not compile."""
    probes = all_probes(source.release)
    values = evaluate(source, [probe.expression for probe in probes])
    failures = (probe.failure(values.get(probe.expression)) for probe in probes)
    return list(dict.fromkeys(filter(None, failures)))


def evaluate(source: Source, expressions: Sequence[str]) -> dict[str, int]:
    """Return the value of each expression that compiles."""
    if not shutil.which("c++"):
        raise UsageError("checking the layouts needs a C++ compiler", "install one as c++")
    includes = [f'#if __has_include("{header}")\n#include "{header}"\n#endif' for header in HEADERS]
    split = SPLIT_STRUCT.findall(source.text("ggml/src/ggml-backend.cpp"))
    head = "\n".join([PREAMBLE, *includes, *split, "int main() {", '#line 1 "probes"', ""])
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "probes")
        folders = [f"-I{source.root / each}" for each in FOLDERS]
        # Optimising drops the headers' static functions, which would need the library.
        command = ["c++", "-std=c++17", "-O1", "-w", *folders, "-xc++", "-", "-o", program]
        while True:
            lines = "".join(f'printf("%lld\\n", (long long) ({expression}));\n' for expression in expressions)
            done = subprocess.run(command, input=f"{head}{lines}}}\n", capture_output=True, text=True, errors="replace")
            if not done.returncode:
                return dict(zip(expressions, map(int, subprocess.check_output([program]).split()), strict=True))
            refused = {int(line) for line in re.findall(r"^probes:(\d+):", done.stderr, re.MULTILINE)}
            kept = [expression for line, expression in enumerate(expressions, 1) if line not in refused]
            if len(kept) == len(expressions):
                reason = next((line for line in done.stderr.splitlines() if "error" in line), done.stderr[:200])
                raise UsageError(f"llama.cpp's headers do not compile ({reason})", "check that the source is complete")
            expressions = kept


def _private_probes() -> Iterator[Probe]:
    for (struct, member), index in private_abi.SLOTS.items():
        name = f"{struct}.{member}"
        yield Probe("slot", name, f"offsetof(struct {struct}, {member}) / sizeof(void *)", index)
        if member in HOOK_ARGUMENTS:
            count = f"ARGUMENTS(MEMBER({struct}, {member}))"
            yield Probe("argument count", name, count, HOOK_ARGUMENTS[member], may_be_less=True)

    size, largest = "sizeof(struct ggml_backend_buffer_type) / sizeof(void *)", private_abi.BUFFER_TYPE_POINTERS
    yield Probe("slot count", "ggml_backend_buffer_type", size, largest, may_be_less=True)
    slot, last = "offsetof(struct ggml_backend_buffer, size) / sizeof(void *)", private_abi.BUFFER_WORDS - 1
    yield Probe("slot", "ggml_backend_buffer.size", slot, last, may_be_less=True)
    yield _distance("ggml_backend_buffer", "context", "size", private_abi.POINTER_BYTES)
    yield _distance("ggml_backend_sched_split", "graph", "n_inputs", private_abi.SPLIT_INPUTS)
    yield from _struct("ggml_cgraph", private_abi.Graph)
    yield from _struct("ggml_custom_op_params", private_abi.CustomParams)


def _public_probes(release: layouts.Release) -> Iterator[Probe]:
    yield from _struct("llama_model_params", release.model_params)
    yield from _struct("llama_context_params", release.context_params)
    yield from _struct("llama_batch", layouts.Batch)
    yield from _struct("llama_model_tensor_buft_override", tensor_placement._Override)
    yield from _struct("llama_model_kv_override", loaded_vocabulary.Override, {"value": "val_i64", "rest": None})
    yield from _struct("llama_perf_context_data", plain_passes._PerfData, {"times": None, "padding": None}, is_padded=True)
    yield from _fields("ggml_tensor", layouts.Tensor, {})
    yield from _struct("ggml_init_params", layouts.InitParams)
    yield from _struct("ggml_backend_dev_props", other_processes._DeviceProperties, {"spare": None}, is_padded=True)
    yield from _struct("gguf_init_params", mtmd.GgufSettings)
    yield from _struct("mtmd_context_params", mtmd.Settings, {"spare": None}, is_padded=True)
    yield from _struct("mtmd_input_text", mtmd.InputText)
    yield from _struct("mtmd_decoder_pos", mtmd.DecoderPosition)


def _struct(
    struct: str, layout: layouts.Struct, members: Mapping[str, str | None] = {}, *, is_padded: bool = False
) -> Iterator[Probe]:
    yield Probe("size", struct, f"sizeof(struct {struct})", C.sizeof(layout), may_be_less=is_padded)
    yield from _fields(struct, layout, members)


def _fields(struct: str, layout: layouts.Struct, members: Mapping[str, str | None]) -> Iterator[Probe]:
    """`members` has the C names of the fields that DSD names otherwise, and None for those that only fill space."""
    for name, *_ in layout._fields_:
        if member := members.get(name, name):
            field = getattr(layout, name)
            yield Probe("offset", f"{struct}.{member}", f"offsetof(struct {struct}, {member})", field.offset)
            yield Probe("size", f"{struct}.{member}", f"sizeof MEMBER({struct}, {member})", field.size)


def _distance(struct: str, start: str, member: str, nbytes: int) -> Probe:
    expression = f"offsetof(struct {struct}, {member}) - offsetof(struct {struct}, {start})"
    return Probe("offset", f"{struct}.{member} from {start}", expression, nbytes)

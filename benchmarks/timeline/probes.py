"""Logs when the steps of a round begin and end. Each process of an emulated machine runs this file as it starts.

It imports nothing of DSD, so it also works on an older checkout, but skips the functions that are missing there or have moved.
"""

import gc
import os
import sys
import time
from collections.abc import Callable
from functools import wraps
from importlib.machinery import SourceFileLoader
from types import ModuleType
from typing import Any

SCRIPT_VARIABLE, LOG_VARIABLE = "DSD_PROBES", "DSD_PROBE_LOG"
PASS, COLLECTION = "pass", "collect garbage"
LLAMA = "dsd_engine.llama_cpp"
STEPS = {
    f"{LLAMA}.worker.context": {"_Span._decode": PASS},
    f"{LLAMA}.worker.batch": {"PassPlan.__init__": "unpack the pass"},
    f"{LLAMA}.worker.heads.sessions": {"HeadSessions.draft": "draft with the head"},
    f"{LLAMA}.ipc.messages": {"write": "write to the pipe"},
    f"{LLAMA}.span": {"LlamaSpan._begin": "begin the batch"},
    f"{LLAMA}.passes.batch_frames": {"BatchFrames.pop_results": "collect the results"},
    "dsd_engine.model.sampler": {"Sampler.sample": "sample"},
    "dsd_engine.grammar.matcher": {"Matcher.mask": "compute a mask"},
    "dsd_core.speculation.session": {"Session.step": "step the session", "Session.settle": "learn and plan"},
    "dsd_core.speculation.drafting.successors": {"Successors.learn": "update the draft cache"},
    "dsd_core.wire.codec": {
        "frame_to_wire": "encode the frame",
        "frame_from_wire": "decode the frame",
        "verdicts_to_wire": "encode the verdicts",
        "verdicts_from_wire": "decode the verdicts",
    },
    "dsd_core.wire.activations": {"compress": "compress", "decompress": "decompress"},
    "dsd_node.stage.scheduler": {"Scheduler._start_batch": "schedule", "Scheduler._record_pass": "update statistics"},
    "dsd_client.swarm.session.output_stream": {"AnswerStream._chunk": "detokenize"},
    "dsd_client.gateway.openai.writer": {"ChoicesWriter.write": "format an HTTP event"},
    "dsd_client.chat.history": {"ChatHistory.whole_prompt": "render and tokenize a turn"},
}
"""The name of each timed function's step, by module."""


def install() -> None:
    """Time the functions of STEPS once their modules are imported, and the garbage collections."""
    log = os.open(os.environ[LOG_VARIABLE], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    is_worker, machine = f"{LLAMA}.worker" in sys.orig_argv, os.path.dirname(os.environ["DEVICE"]).rpartition("-")[2]
    roles = (f"node {machine}", f"worker {machine}") if "IS_STAGE" in os.environ else ("gateway", "drafter")
    execute, collecting_since = SourceFileLoader.exec_module, 0.0

    def record(step: str, started: float) -> None:
        os.write(log, f"{started}\t{time.monotonic()}\t{roles[is_worker]}\t{step}\n".encode())

    def timed(function: Callable[..., Any], step: str) -> Callable[..., Any]:
        @wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            started = time.monotonic()
            result = function(*arguments, **keywords)
            record(step, started)
            return result

        return call

    def execute_and_probe(loader: SourceFileLoader, module: ModuleType) -> None:
        execute(loader, module)
        for path, step in STEPS.get(module.__name__, {}).items():
            owner, name = owner_of(module, path)
            if hasattr(owner, name):
                setattr(owner, name, timed(getattr(owner, name), step))

    def on_collection(phase: str, _: object) -> None:
        nonlocal collecting_since
        if phase == "start":
            collecting_since = time.monotonic()
        else:
            record(COLLECTION, collecting_since)

    SourceFileLoader.exec_module = execute_and_probe  # type: ignore[method-assign,assignment]
    gc.callbacks.append(on_collection)


def owner_of(module: ModuleType, path: str) -> tuple[object, str]:
    """Return the module or class that should have the function at `path`, and the function's name."""
    class_name, _, name = path.rpartition(".")
    return getattr(module, class_name, None) if class_name else module, name

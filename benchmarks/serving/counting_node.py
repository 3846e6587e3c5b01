"""`dsd-node`, with a line on stderr for each request that makes llama.cpp copy KV cache to or from host memory."""

import runpy
import sys
from typing import Any

from numpy.typing import NDArray

from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.ipc.requests import Resize, RestoreStates, SaveBlocks, SaveStates, SwapIn, SwapOut

MARK = "KV cache copied, bytes out:"
COPYING = {request.KIND for request in (SwapOut, SwapIn, SaveStates, RestoreStates, SaveBlocks, Resize)}
_ask = WorkerProcess.ask


def _counted(worker: WorkerProcess, kind: str, *arrays: NDArray[Any], **fields: Any) -> Message:
    reply = _ask(worker, kind, *arrays, **fields)
    if kind in COPYING:
        print(MARK, sum(reply.fields.get("sizes", ())), file=sys.stderr, flush=True)
    return reply


if __name__ == "__main__":
    WorkerProcess.ask = _counted  # type: ignore[method-assign,assignment]
    runpy.run_module("dsd_node", run_name="__main__")

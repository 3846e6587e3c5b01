"""Prints what the graphs of each tiny model do in plain decoding, as JSON. The argument is a folder for the models."""

import json
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import numpy as np

from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.worker import error_log, fused_ops
from dsd_engine.llama_cpp.worker.pass_tensors import PassTensors
from tests.engine.weights.gguf.chain_process import Stage, whole
from tests.engine.weights.gguf.tiny_models import ALL, make

PROMPT, STEPS = 12, 4
KV_ROWS_OPERAND = 5


def survey(opened, path):
    operands = []

    def inspect(split):
        nodes = map(Tensor.from_address, split.nodes.tolist())
        operands.extend(node.src[KV_ROWS_OPERAND] for node in nodes if opened.calls.ggml_op_name(node.op) == b"FLASH_ATTN_EXT")
        split.finish()

    def begin(tensors, inputs, original=PassTensors.begin):
        original(tensors, inputs)
        return inspect

    file, prompt = whole(find(str(path)), path), np.arange(PROMPT, dtype=np.int32)
    with (
        patch.object(fused_ops, "WITHOUT_KV_ROWS", ()),
        patch.object(PassTensors, "begin", begin),
        closing(Stage(opened, file)) as stage,
    ):
        expected = stage(prompt, 0)
    with closing(Stage(opened, file)) as stage:
        np.testing.assert_array_equal(stage(prompt, 0), expected)
        for position in range(PROMPT, PROMPT + STEPS):
            stage(prompt[:1], position)
        span = stage._ask["load"].__self__
        reused = span.count_graphs(Message("count")).fields["reused"]
        return {"new_graphs": STEPS - reused, "can_use_kv_rows": any(operands), "has_kv_rows": span._has_kv_rows}


def main():
    opened, found = library.open_library(library.find(), error_log.on_log), {}
    for family in ALL:
        make(opened, family, path := Path(sys.argv[1], f"{family}.gguf"))
        found[family] = survey(opened, path)
    print(json.dumps(found))


if __name__ == "__main__":
    main()

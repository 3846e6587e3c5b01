"""`dsd-node start` with and without `--draft-head`, as processes: the head that runs, and the errors for a bad one."""

import json
import subprocess
import sys
from contextlib import contextmanager

import numpy as np
import pytest

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_core.errors import InvalidSpan, InvalidWeights, ModelNotFound, UnsupportedModel, UsageError
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.private_json import write_json
from dsd_engine.weights import toy_model
from dsd_node.commands.saved_options import FILE
from tests.engine.llama_cpp.heads.tiny_heads import TEXT, eagle3_for, tiny_target
from tests.faults.nat.programs import wait_until
from tests.swarm_client import swarm_client

WITHOUT_SYMBOLS = """
import ctypes

def hiding(library, name, find=ctypes.CDLL.__getitem__):
    if "embeddings_nextn" in name:
        raise AttributeError(name)
    return find(library, name)

ctypes.CDLL.__getitem__ = hiding
"""
"""A `sitecustomize` module under which llama.cpp seems to lack the functions for heads, as its Windows builds do."""


@pytest.fixture(scope="module")
def qwen35(tmp_path_factory):
    return tiny_target("qwen35", tmp_path_factory.mktemp("qwen35"))


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("dsd_engine.weights.gguf.span_files.root", lambda: tmp_path / "home")


@pytest.fixture
def without_symbols(tmp_path, monkeypatch):
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(WITHOUT_SYMBOLS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=":")


async def served(model, *options, spans=("0:4", "4:6")):
    """Ask a default client, and return whether a head drafted, and the nodes' log lines about heads."""
    async with LocalSwarm(model, spans, options=[["--deterministic", *options]] * len(spans)) as swarm:
        async with swarm_client(swarm.joins, str(model)) as client:
            plain = await client.generate(TEXT[:20], max_new_tokens=32, speculation="off")
            default = await client.generate(TEXT[:20], max_new_tokens=32)
            has_head = await client.has_draft_head()
        for node in swarm.nodes:
            node.log.seek(0)
        log = "".join(node.log.read().decode() for node in swarm.nodes)
    assert default.token_ids == plain.token_ids
    assert "Traceback" not in log
    assert has_head == ("head" in default.stats.drafts)
    return has_head, [line for line in log.splitlines() if "draft head" in line or "--draft-head" in line]


def refusal(model, head, tmp_path):
    """Start a node that must not serve, and return its exit code and its last line."""
    options = ["--model", str(model), "--draft-head", str(head), "--listen", "127.0.0.1:0", "--data-dir", str(tmp_path)]
    done = subprocess.run([sys.executable, "-m", "dsd_node", "start", *options], capture_output=True, text=True, timeout=120)
    assert "Traceback" not in done.stderr
    return done.returncode, done.stderr.splitlines()[-1]


@pytest.mark.parametrize("spans", [("0:4", "4:6"), ("0:6",)], ids=["split", "whole"])
@pytest.mark.parametrize("place", ["inside", "beside"])
async def test_an_mtp_layer_is_used_with_no_flag(qwen35, tmp_path, place, spans):
    model = (qwen35 if place == "inside" else qwen35.without_mtp()).write(tmp_path / "tiny-F32.gguf")
    if place == "beside":
        qwen35.only_mtp().write(tmp_path / "mtp-tiny-F32.gguf")
    assert await served(model, spans=spans) == (True, [])


@pytest.mark.parametrize("spans", [("0:4", "4:6"), ("0:6",)], ids=["split", "whole"])
async def test_draft_head_off_disables_the_mtp_layer(qwen35, tmp_path, spans):
    assert await served(qwen35.write(tmp_path / "tiny.gguf"), "--draft-head", "off", spans=spans) == (False, [])


async def test_a_named_head_runs_only_on_the_last_stage(qwen35, tmp_path):
    head = eagle3_for(qwen35).write(tmp_path / "head.gguf")
    has_head, [line] = await served(qwen35.without_mtp().write(tmp_path / "tiny.gguf"), "--draft-head", str(head))
    assert has_head
    assert "--draft-head is unused" in line


@pytest.mark.parametrize(
    ("settings", "tensors", "complaint"),
    [
        ({"embedding_length": 128}, {}, "for another model"),
        ({"tokenizer.ggml.tokens": list(map(str, range(260)))}, {}, "for another vocabulary"),
        ({}, {"blk.6.ffn_up.weight": None}, "llama.cpp cannot load"),
        ({}, {"blk.6.nextn.eh_proj.weight": np.full((64, 128), np.nan)}, "with the draft head"),
    ],
    ids=["model", "vocabulary", "missing tensor", "NaN"],
)
async def test_a_bad_mtp_file_is_left_out_with_one_line(qwen35, tmp_path, settings, tensors, complaint):
    qwen35.only_mtp().changed(settings, tensors).write(tmp_path / "mtp-tiny-F32.gguf")
    has_head, [line] = await served(qwen35.without_mtp().write(tmp_path / "tiny-F32.gguf"))
    assert not has_head
    assert "serving without the draft head" in line
    assert complaint in line


@pytest.mark.usefixtures("without_symbols")
async def test_a_library_without_the_symbols_serves_without_its_head(qwen35, tmp_path):
    model = qwen35.write(tmp_path / "tiny.gguf")
    has_head, [line] = await served(model)
    assert not has_head
    assert "serving without the draft head: this build of llama.cpp does not export the calls for draft heads" in line
    code, line = refusal(model, eagle3_for(qwen35).write(tmp_path / "head.gguf"), tmp_path)
    assert code == UnsupportedModel.exit_code
    assert "does not export the calls for draft heads" in line


def test_a_bad_named_head_stops_the_node_with_one_line(qwen35, tmp_path):
    model, head = qwen35.write(tmp_path / "tiny.gguf"), eagle3_for(qwen35)
    other_words = head.changed({"tokenizer.ggml.tokens": list(map(str, range(260)))}).write(tmp_path / "words.gguf")
    incomplete = head.changed(tensors={"fc.weight": None}).write(tmp_path / "incomplete.gguf")
    beyond = head.changed(tensors={"d2t": head.tensors["d2t"] + 1000}).write(tmp_path / "beyond.gguf")
    for target, name, error, complaint in (
        (model, toy_model.HEAD_NAME, UnsupportedModel, "for another model (hidden size 256, not 64)"),
        (model, other_words, UnsupportedModel, "for another vocabulary"),
        (model, incomplete, InvalidWeights, "choose another head"),
        (model, beyond, UnsupportedModel, "choose another head"),
        (model, tmp_path / "missing.gguf", ModelNotFound, "there is no file"),
        (toy_model.TARGET_NAME, toy_model.HEAD_NAME, UsageError, "draft heads need a GGUF model"),
    ):
        code, line = refusal(target, name, tmp_path)
        assert code == error.exit_code, line
        assert complaint in line


@contextmanager
def serving(data_dir, *options):
    """Run a node, and yield its ready event and the file of its log."""
    command = [sys.executable, "-m", "dsd_node", "start", "--json", "--listen", "127.0.0.1:0", "--data-dir", data_dir, *options]
    log = data_dir.with_suffix(".log")
    with log.open("w") as errors, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors) as node:
        try:
            ready = next((event for event in map(json.loads, node.stdout) if event["event"] == "ready"), None)
            assert ready, log.read_text()
            yield ready, log
        finally:
            node.kill()


def test_unsuitable_layers_stop_a_member_only_if_they_were_just_typed(qwen35, tmp_path):
    model = qwen35.without_mtp().write(tmp_path / "tiny.gguf")
    head = eagle3_for(qwen35).changed({"tokenizer.ggml.tokens": list(map(str, range(260)))}).write(tmp_path / "head.gguf")
    with serving(tmp_path / "founder", "--model", model, "--private") as (founder, _):
        with serving(tmp_path / "member", "--join", founder["join"]):
            # The member saves its model within seconds, and a kill before that leaves it a newcomer.
            wait_until(lambda: LastSwarm(tmp_path / "member").seeds(()).model)
        command = [sys.executable, "-m", "dsd_node", "start", "--listen", "127.0.0.1:0", "--data-dir", tmp_path / "member"]
        typed = subprocess.run([*command, "--layers", "4:30"], capture_output=True, text=True, timeout=120)
        assert typed.returncode == InvalidSpan.exit_code, typed.stderr
        write_json(tmp_path / "member" / FILE, {"version": 1, "options": {"layers": "4:30", "draft-head": str(head)}})
        with serving(tmp_path / "member") as (member, log):
            assert member["layers"][1] <= 6
            assert "so it starts as with --layers auto --draft-head auto" in log.read_text()

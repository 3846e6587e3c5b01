"""A tiny hybrid that is split between an x86-64 node and an Arm64 node under qemu-user, both on llama.cpp's wheel."""

import os
import platform
import subprocess
import sys
from contextlib import asynccontextmanager
from itertools import count

import pytest

from dsd_engine.llama_cpp.native import library
from testbed.emulation.wine import running_node
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, tiny_target
from tests.faults.gguf.arm_python import ROOT, arm_python
from tests.gguf_swarm.linked_swarm import HEAD, PLAIN, PROMPT, SAMPLED
from tests.swarm_client import swarm_client
from tests.tiers import NOT_APPLICABLE

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason=f"{NOT_APPLICABLE}this machine is not x86-64")

CUT = 2
"""Each stage then has a recurrent layer and an attention layer."""
REQUESTS = [PLAIN, HEAD, PLAIN | SAMPLED, HEAD | SAMPLED]
TOKENS = 24


@pytest.fixture(scope="module")
def pythons():
    arm = arm_python()
    assert subprocess.check_output([arm, "-c", "import platform; print(platform.machine())"], text=True) == "aarch64\n"
    return {"x86-64": sys.executable, "Arm64": str(arm)}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A random Qwen3.5 with an MTP head."""
    folder = tmp_path_factory.mktemp("hybrid")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(library.VARIABLE, str(library.packaged_libraries()[0]))
        return str(tiny_target("qwen35", folder, 1).write(folder / "tiny-F32.gguf"))


@asynccontextmanager
async def node(python, home, model, *options):
    """Run a node on its Python's wheel, in a home directory that shares no span file with another node's."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DSD_", "XDG_", "HF_", "PYTHON"))}
    environment = inherited | {"HOME": str(home), "PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    # An emulated node seems to be behind a slow link, which would get lossy compression.
    async with running_node([python], environment, model, "--activations", "fp32", *options) as token:
        yield token


async def answers(tokens, model):
    callers = map(str, count())  # Another caller gets no cached prefix.
    async with swarm_client(tokens, model, "none", audit=None) as client:
        return [await client.generate(PROMPT, max_new_tokens=TOKENS, caller=next(callers), **each) for each in REQUESTS]


@pytest.mark.parametrize(("first", "last"), [("x86-64", "Arm64"), ("Arm64", "x86-64")])
async def test_a_split_across_processors_gives_the_tokens_of_one_x86_node(pythons, model, first, last, tmp_path):
    async with node(sys.executable, tmp_path / "whole", model) as whole:
        expected = await answers([whole], model)
    async with (
        node(pythons[first], tmp_path / "first", model, "--layers", f"0:{CUT}") as one,
        node(pythons[last], tmp_path / "last", model, "--layers", f"{CUT}:{LAYERS}", "--join", one) as other,
    ):
        results = await answers([one, other], model)
    assert [each.token_ids for each in results] == [each.token_ids for each in expected]
    assert all(len(set(each.token_ids)) > TOKENS / 3 for each in results)
    assert [each.stats.accepted > 0 for each in results] == [False, True, False, True]
    assert {len(each.stats.seen_by) for each in results} == {2}

"""A node compares its own model file with the root that the founder has signed."""

import asyncio
import shutil

import pytest

from dsd_core.errors import DsdError
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from testbed.machines.nodes import node_command, run
from tests.faults.weights.test_transfer_swarms import NAME, complaints, expected, files, generate  # noqa: F401

# ruff: noqa: F811

TENSOR = "blk.4.ffn_down.weight"
FOUNDER = ("--private", "--model", NAME, "--layers", "0:4")


def damaged_copy(files, home):
    """Zero the end of one tensor, which neither the manifest nor the fingerprint samples."""
    path = shutil.copytree(files, home) / NAME
    tensor = Weights.of([LocalFile.open(path)]).tensors[TENSOR]
    with path.open("r+b") as file:
        file.seek(tensor.start + tensor.nbytes - 64)
        file.write(bytes(64))
    return home


async def test_a_damaged_file_is_never_served_and_an_intact_one_is(files, expected, tmp_path):
    async with run(shutil.copytree(files, tmp_path / "founder"), *node_command(*FOUNDER)) as founder:
        token = (await founder.result())["join"]
        join = ("--join", token, "--layers", "4:6")
        async with run(damaged_copy(files, tmp_path / "named"), *node_command(*join, "--model", NAME)) as named:
            with pytest.raises(DsdError, match=f"{NAME} differs from the founder's copy in the tensor {TENSOR}, so one of"):
                await named.result()
            assert await named.process.wait() == 16

        async with run(damaged_copy(files, tmp_path / "unnamed"), *node_command(*join)) as unnamed:
            await unnamed.result()
            assert (await generate(tmp_path / "client", token))["text"] == expected
            (warning,) = complaints(unnamed)
            assert warning.endswith("this node takes its layers from its peers instead")
            unnamed.process.terminate()  # A killed node stays listed, and the next one would rightly warn of it.
            assert await asyncio.wait_for(unnamed.process.wait(), 60) == 0

        async with run(shutil.copytree(files, tmp_path / "intact"), *node_command(*join, "--model", NAME)) as intact:
            await intact.result()
            assert "matches the founder's root" in intact.log
            assert complaints(intact) == []


async def test_a_node_that_starts_while_the_founder_is_off_is_checked_when_it_returns(files, tmp_path):
    founder_home = shutil.copytree(files, tmp_path / "founder")
    async with run(founder_home, *node_command(*FOUNDER)) as founder:
        ready = await founder.result()
    options = "--join", ready["join"], "--model", NAME, "--layers", "4:6"
    async with run(damaged_copy(files, tmp_path / "joiner"), *node_command(*options)) as joiner:
        await joiner.result()
        async with run(founder_home, *node_command(*FOUNDER, "--listen", ready["address"])):
            assert await asyncio.wait_for(joiner.process.wait(), 120) == 16
        assert f"in the tensor {TENSOR}" in joiner.log.splitlines()[-1]

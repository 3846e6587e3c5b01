"""A node compares its own model file with the founder's root, and after a failed audit with any known hash."""

import asyncio
import shutil

import pytest

from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.wire.v1 import peer_pb2
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.checksums import CHECKSUMS, sha256_of
from testbed.machines.nodes import node_command, run
from tests.faults.weights.test_transfer_swarms import NAME, complaints, expected, files, generate  # noqa: F401

# ruff: noqa: F811

TENSOR = "blk.4.ffn_down.weight"
FOUNDER = ("--private", "--model", NAME, "--layers", "0:4")


def damaged_copy(files, home):
    damage(shutil.copytree(files, home) / NAME, TENSOR)
    return home


def damage(path, name):
    """Zero the end of one tensor, which neither the manifest nor the fingerprint samples."""
    tensor = read_header(LocalFile.open(path)).tensors[name]
    with path.open("r+b") as file:
        file.seek(tensor.start + tensor.nbytes - 64)
        file.write(bytes(64))


async def admits_damage(ready):
    """Report a failed audit to a node, as a client does."""
    seeds = Seeds.parse([ready["join"]])
    transport = Secure.from_data_dir(None, seeds.secret, seeds.invitation)
    async with transport.channel(Address.parse(ready["address"]), ready["peer_id"]) as channel:
        return (await peer_stub(channel).ReportAudit(peer_pb2.ReportAuditRequest(suspects=1), timeout=60)).is_damaged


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


async def test_after_a_failed_audit_a_node_repairs_its_damaged_span_and_an_intact_one_serves_on(files, expected, tmp_path):
    async with run(shutil.copytree(files, tmp_path / "founder"), *node_command(*FOUNDER)) as founder:
        first = await founder.result()
        async with run(tmp_path / "joiner", *node_command("--join", first["join"], "--layers", "4:6")) as joiner:
            second = await joiner.result()
            [span] = joiner.home.glob("cache/dsd/spans/*/4-6.gguf")
            intact = span.read_bytes()
            damage(span, "blk.0.ffn_down.weight")
            assert (await admits_damage(first), await admits_damage(second)) == (False, True)
            assert (await joiner.result())["layers"] == [4, 6]
            assert (await generate(tmp_path / "client", first["join"]))["text"] == expected
            assert (span.read_bytes() == intact, await admits_damage(second)) == (True, False)


@pytest.mark.parametrize("hashes", ["published", "offered to peers"])
async def test_after_a_failed_audit_a_node_with_a_damaged_model_file_leaves(files, tmp_path, hashes):
    home = shutil.copytree(files, tmp_path / "node")
    if hashes == "published":
        (home / CHECKSUMS).write_text(f"{sha256_of(home / NAME)}  {NAME}\n")
    async with run(home, *node_command("--model", NAME, *(["--private"] if hashes != "published" else []))) as node:
        ready = await node.result()
        if hashes != "published":
            await generate(tmp_path / "client", ready["join"])  # It needs the hash list, so that is complete.
        damage(home / NAME, TENSOR)
        assert await admits_damage(ready)
        assert await asyncio.wait_for(node.process.wait(), 60) == 16
        assert f"{NAME} is damaged" in node.log.splitlines()[-1]

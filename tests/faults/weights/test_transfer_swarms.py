"""Whole nodes and clients that have neither the model's file nor a hub."""

import asyncio
import math
import shutil
from contextlib import AsyncExitStack, closing, suppress

import pytest

from dsd_core.network.access.founder import create_swarm
from dsd_core.network.identity import Identity
from dsd_engine.llama_cpp.projector.source import find_projector, local_projector
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.peer_files import PeerFile
from dsd_engine.weights.sharing.projector import has_shared_projector, shared_projector
from testbed.machines.nodes import node_command, run
from tests.engine.llama_cpp.heads.tiny_heads import eagle3_for, tiny_target
from tests.engine.weights.sharing.machines import sharing_swarm
from tests.faults.images.tiny_projectors import write_pair
from tests.faults.nat.network import internet_or_skip

NAME = "tiny.gguf"
GENERATE = ("dsd_client", "generate", "--json", "--data-dir", "client", "--temperature", "0", "--max-new-tokens", "24")


def write_files(folder):
    """Write a hybrid chat model and an EAGLE-3 head for it."""
    target = tiny_target("qwen35", folder)
    target.without_mtp().write(folder / NAME)
    eagle3_for(target).write(folder / "head.gguf")
    return folder


async def local_completion(files, home):
    """Return the completion of a node and a client that have the file."""
    model = "--model", str(files / NAME)
    async with run(home / "node", *node_command(*model)) as node:
        return (await generate(home / "client", (await node.result())["join"], *model))["text"]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return write_files(tmp_path_factory.mktemp("files"))


@pytest.fixture(scope="module")
def expected(files, tmp_path_factory):
    return asyncio.run(local_completion(files, tmp_path_factory.mktemp("local")))


def complaints(*machines):
    return [line for machine in machines for line in machine.log.splitlines() if "[info]" not in line]


async def generate(home, token, *options, enter=()):
    async with run(home, *enter, *GENERATE, "--join", token, *options, "Hello there") as client:
        return await client.result()


async def test_a_joiner_and_a_client_need_only_the_token(files, expected, tmp_path):
    founder_home = shutil.copytree(files, tmp_path / "founder")
    options = "--private", "--model", NAME, "--layers", "0:4", "--draft-head", "head.gguf"
    async with run(founder_home, *node_command(*options)) as founder:
        token = (await founder.result())["join"]
        async with run(tmp_path / "joiner", *node_command("--join", token, "--layers", "4:6")) as joiner:
            assert (await joiner.result())["model"] == NAME
            assert (await generate(tmp_path / "client", token))["text"] == expected
            assert (await generate(tmp_path / "by name", token, "--model", NAME))["text"] == expected
    spans = {(path.parent.name.startswith("eagle3"), path.name) for path in joiner.home.glob("cache/dsd/spans/*/*.gguf")}
    assert spans == {(False, "4-6.gguf"), (True, "0-1.gguf")}
    assert complaints(joiner) == []
    async with run(tmp_path / "joiner", *node_command("--model", NAME, "--layers", "4:6")) as alone:
        assert (await alone.result())["layers"] == [4, 6]


async def test_weights_pass_through_a_relay(files, expected, tmp_path):
    founder_home = shutil.copytree(files, tmp_path / "founder")
    code = create_swarm(Identity.load_or_create(founder_home / "node").peer_id, founder_home / "node")[0].encode()
    with closing(internet_or_skip(tmp_path)) as internet:
        async with AsyncExitStack() as stack:

            async def start(home, host, *command):
                node = await stack.enter_async_context(run(home, "tests.faults.nat.enter", host.namespace, *command))
                return await node.result()

            options = "--json", "--data-dir", "node", "--join", code
            relay = await start(tmp_path / "relay", internet.public_host(), "dsd_node", "relay", *options)
            join = f"{code}@{relay['address']}"
            options = "--join", join, "--model", NAME, "--layers", "0:4"
            founder = await start(founder_home, internet.home().host(), *node_command(*options))
            assert founder["reachability"] == "relayed"
            options = "--join", join, "--layers", "4:6"
            await start(tmp_path / "joiner", internet.home().host(), *node_command(*options))
            enter = "tests.faults.nat.enter", internet.public_host().namespace
            assert (await generate(tmp_path / "client", join, enter=enter))["text"] == expected


async def test_the_projector_is_resumed_verified_and_evicted_like_a_span(tmp_path, monkeypatch):
    (tmp_path / "files").mkdir()
    model_file, projector = write_pair("llama", tmp_path / "files")
    async with sharing_swarm(tmp_path) as swarm:
        founder = await swarm.found(model_file)
        weights = (client := await swarm.join()).model.weights
        assert local_projector(founder.model) == projector
        assert (has_shared_projector(weights), has_shared_projector(founder.model.weights)) == (True, False)

        def load(limit=math.inf):
            def counted(file, start, count):
                if sum(received) >= limit:
                    raise KeyboardInterrupt
                received.append(count)
                return read(file, start, count)

            received = []
            with monkeypatch.context() as patch, closing(find_projector(client.model)) as opened, suppress(KeyboardInterrupt):
                patch.setattr(PeerFile, "read", counted)
                opened.load()
            return opened.path, sum(received)

        read, original = PeerFile.read, Weights.of([LocalFile.open(projector)])
        await client.run(shared_projector, weights)
        total = sum(tensor.nbytes for tensor in original.tensors.values())
        _, first = await client.run(load, total // 2)
        path, second = await client.run(load)
        assert 0 < first < first + second == total
        assert await client.run(load) == (path, 0)
        path.write_bytes(path.read_bytes()[:-100] + b"x" * 100)
        await client.run(load)
        copy = Weights.of([LocalFile.open(path)])
        assert all(list(copy.pieces(name)) == list(original.pieces(name)) for name in original.tensors)
        await client.run(span_files.remove_stale, -1)
        assert not path.parent.exists()

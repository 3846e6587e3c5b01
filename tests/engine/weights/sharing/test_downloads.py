"""Machines without the model's file get it from peers, and trust only the founder's root."""

import asyncio
import hashlib
import itertools
import os
import threading
from dataclasses import replace

import pytest

from dsd_core.errors import ModelNotFound, NoPeers, UsageError
from dsd_core.membership.record import SharingInfo
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.rpc.stubs import weight_stub
from dsd_core.planning.needs import SwarmModel
from dsd_core.wire.v1 import weights_pb2
from dsd_engine.loader import shared_models
from dsd_engine.weights.downloaded_bytes import DOWNLOADED
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing import hashing
from dsd_engine.weights.sharing.peer_files import LanFirstFile
from dsd_engine.weights.sharing.peer_weights import vouched_for
from dsd_node.node_config import NodeConfig
from tests.engine.weights.gguf.small_model import write_model
from tests.engine.weights.sharing.machines import NAME, sharing_swarm

SPAN = range(1, 3)


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_joiner_gets_the_header_and_only_its_own_layers(swarm, tmp_path, parts):
    founder = await swarm.found(write_model(tmp_path / "files" / "small.gguf", parts=parts))
    joiner = await swarm.join()
    assert joiner.model.shape == founder.model.shape
    opening, reports = founder.tap.sent, []
    assert await joiner.span(SPAN, lambda *report: reports.append(report)) == await founder.span(SPAN)
    weight_bytes = founder.model.cutter.cut(SPAN).weight_bytes
    assert founder.tap.sent - opening == weight_bytes
    assert reports[-1] == (weight_bytes, weight_bytes)


async def test_a_joiner_passes_its_layers_on_while_the_founder_is_off(swarm, model_file):
    founder = await swarm.found(model_file)
    first = await swarm.join()
    await first.span(range(3))
    await first.offer()
    expected = await founder.span(range(2))
    await swarm.remove(founder)
    second = await swarm.join()
    assert await second.span(range(2)) == expected
    with pytest.raises(NoPeers, match="no peer offers the weights"):
        await second.span(range(2, 4))


async def test_a_machine_at_its_traffic_limit_sends_no_weights_and_a_download_counts_as_traffic(swarm, model_file):
    founder = await swarm.found(model_file)
    joiner = await swarm.join()
    sent, downloaded = founder.tap.sent, DOWNLOADED.total
    founder.sharing.withhold(is_withheld=True)
    with pytest.raises(NoPeers):
        await joiner.span(SPAN)
    assert founder.tap.sent == sent
    founder.sharing.withhold(is_withheld=False)
    assert await joiner.span(SPAN) == await founder.span(SPAN)
    assert DOWNLOADED.total - downloaded == founder.tap.sent - sent


async def test_a_joiner_restarts_without_any_peer(swarm, model_file):
    founder = await swarm.found(model_file)
    joiner = await swarm.join()
    expected = await joiner.span(SPAN)
    for machine in (founder, joiner):
        await swarm.remove(machine)
    swarm.order = b""
    again = await swarm.add(home=joiner.home)
    again.model = await again.run(again.sharing.find, NAME, [])
    assert await again.span(SPAN) == expected


@pytest.mark.parametrize("name", [NAME, "small.gguf", "small"])
def test_a_served_model_is_known_by_its_file_name(name):
    served = [SwarmModel("a", ("other.gguf",), "float32"), SwarmModel("b", (NAME,), "float32")]
    assert shared_models.served_as(name, served) is served[1]
    assert shared_models.served_as("smal", served) is None


async def test_a_members_root_hash_is_not_trusted_even_if_the_founder_has_none(swarm, model_file):
    await swarm.found(model_file, share_weights=False)
    member = await swarm.add()
    assert await member.open(model_file)
    assert vouched_for(swarm.wanted, swarm.records(), swarm.secret, member.transport.peer_id).root == ""
    with pytest.raises(ModelNotFound, match="not available here"):
        await swarm.join()


async def test_a_joiner_without_pytorch_is_told_why_it_cannot_get_the_model(swarm, model_file, monkeypatch):
    await swarm.found(model_file, share_weights=False)
    monkeypatch.setattr("dsd_engine.model.torch_support.find_spec", lambda name: None)
    with pytest.raises(ModelNotFound, match=r"small\.gguf', which is not available here"):
        await swarm.join()


@pytest.mark.parametrize("opts_in", [None, True])
async def test_a_public_swarm_shares_only_on_request(tmp_path, model_file, opts_in):
    async with sharing_swarm(tmp_path, is_private=False) as swarm:
        founder = await swarm.found(model_file, share_weights=opts_in)
        with pytest.raises(ModelNotFound):  # It has named no peer to stand in for a founder.
            await swarm.join()
        joiner = await swarm.add(join=[JoinToken(((founder.address, founder.transport.peer_id),)).encode()])
        if opts_in:
            assert (await joiner.follow()).shape == founder.model.shape
            assert await joiner.offer() == ""
        else:
            with pytest.raises(ModelNotFound):
                await joiner.follow()


async def test_the_root_of_a_public_swarms_host_counts_before_that_of_the_joined_volunteer(tmp_path, model_file, monkeypatch):
    async with sharing_swarm(tmp_path, is_private=False) as swarm:
        host = await swarm.found(model_file, share_weights=True)
        volunteer = await swarm.add()
        volunteer.model = host.model
        monkeypatch.setattr(volunteer.sharing, "info", lambda holding: SharingInfo(is_on=True, root="ab" * 32))
        joiner = await swarm.add(join=[JoinToken(((volunteer.address, volunteer.transport.peer_id),)).encode()])
        joiner.transport.access.expect(host.transport.peer_id)
        info = await joiner.run(joiner.sharing._models.peers.vouched_for, swarm.wanted, 0.0)
        assert info.root == await host.offer()


async def test_nothing_but_the_header_and_the_tensors_is_offered(swarm, model_file):
    with model_file.open("ab") as file:
        file.write(b"private notes")
    founder = await swarm.found(model_file)
    joiner = await swarm.join()
    last = joiner.model.weights.file.listed.extents[-1]
    async with joiner.transport.channel(founder.address, founder.transport.peer_id) as channel:
        read = weight_stub(channel).Read
        assert len((await read(weights_pb2.ReadRequest(key=last.key, length=1 << 20))).content) == last.length
        assert (await read(weights_pb2.ReadRequest(key=last.key, offset=last.length, length=13))).content == b""
        assert (await read(weights_pb2.ReadRequest(key=b"small.gguf".ljust(32, b"/"), length=13))).size == 0


async def test_a_joiner_waits_while_the_founder_is_hashing(swarm, model_file, monkeypatch):
    founder = await swarm.found(model_file)
    may_hash, make_offer = threading.Event(), shared_models.make_offer
    monkeypatch.setattr("dsd_node.sharing.offers.make_offer", lambda *a, **k: may_hash.wait() and make_offer(*a, **k))
    founder.model = await founder.run(shared_models.find_wanted, replace(swarm.wanted, names=(str(model_file),)))
    founder.sharing.offer(founder.model)
    joining = asyncio.create_task(swarm.join())
    await asyncio.sleep(0.05)
    assert vouched_for(swarm.wanted, swarm.records(), swarm.secret, None).is_hashing
    assert not joining.done()
    may_hash.set()
    assert (await joining).model.shape == founder.model.shape


async def test_a_joiner_outwaits_its_deadline_only_while_the_hashing_advances(swarm, model_file, monkeypatch):
    monkeypatch.setattr("dsd_engine.weights.sharing.peer_weights.POLL_SECONDS", 0.001)
    await swarm.found(model_file)
    peers, polls = (await swarm.add()).sharing._models.peers, itertools.count()

    def one_percent_per_poll_up_to_40(*arguments):
        return SharingInfo(True, True, hashed_percent=min(next(polls), 40))

    monkeypatch.setattr("dsd_engine.weights.sharing.peer_weights.vouched_for", one_percent_per_poll_up_to_40)
    assert (await asyncio.to_thread(peers.vouched_for, swarm.wanted, 0.02)).hashed_percent == 40


def test_the_check_of_a_known_checksum_counts_as_progress(model_file, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path / "home"))
    (model_file.parent / "SHA256SUMS").write_text(f"{hashlib.sha256(model_file.read_bytes()).hexdigest()}  {model_file.name}\n")
    file, fractions = LocalFile.open(model_file), []
    hashing.hash_ranges(file, [range(file.size)], fractions.append)
    assert fractions == [0.5, 1.0]


def test_a_file_is_hashed_again_only_after_a_change(model_file, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path / "home"))
    ranges, read = [range(100), range(200, 5000)], []

    def hashes():
        return hashing.hash_ranges(LocalFile.open(model_file), ranges, read.append)

    os.utime(model_file, (1, 1))
    first = hashes()
    assert (hashes(), read) == (first, [100 / 4900, 1.0])
    model_file.write_bytes(b"x" + model_file.read_bytes())
    assert hashes() == [hashing.hash_bytes(model_file.read_bytes()[each.start : each.stop]) for each in ranges] != first


@pytest.mark.parametrize("limit", [0.0, -1.0, float("nan")])
def test_an_unusable_upload_limit_is_refused(limit):
    with pytest.raises(UsageError, match="--upload-limit is at least"):
        NodeConfig(None, None, None, upload_megabits=limit)


async def test_a_founder_that_is_hashing_does_not_wait_for_itself(swarm, model_file, monkeypatch):
    founder = await swarm.found(model_file)
    may_hash = threading.Event()
    monkeypatch.setattr("dsd_node.sharing.offers.make_offer", lambda *_, **__: may_hash.wait() and None)
    founder.sharing.offer(replace(founder.model))
    try:
        async with asyncio.timeout(30):
            info = await asyncio.to_thread(founder.sharing._models.peers.vouched_for, swarm.wanted, 3600.0)
    finally:
        may_hash.set()
    assert info.is_hashing


async def test_a_node_hashes_its_hub_model_without_waiting_for_the_founders_hashing(swarm, model_file, monkeypatch):
    founder, member = await swarm.found(model_file), await swarm.add(draft_head="auto")
    hashing_for_ever = SharingInfo(is_on=True, is_hashing=True)
    monkeypatch.setattr("dsd_engine.weights.sharing.peer_weights.vouched_for", lambda *_: hashing_for_ever)
    monkeypatch.setattr(shared_models, "HUB_WAIT_SECONDS", 3600.0)
    with monkeypatch.context() as on_the_hub:
        on_the_hub.setattr(LocalFile, "is_here", False)
        on_the_hub.setattr(Weights, "are_local", False)
        member.model = member.sharing._models.lan_first(founder.model)
    assert isinstance(member.model.weights.file, LanFirstFile)
    async with asyncio.timeout(30):
        assert await member.offer()

"""Downloads from peers that send wrong, short or slow bytes, die or lose their file; a full disk; the hub beside the LAN."""

import asyncio
import errno
import time
from pathlib import Path

import pytest
import pytest_asyncio

from dsd_core.errors import InvalidWeights, ModelUnavailable, NoPeers, PeerLost, StorageFull
from dsd_engine.loader.shared_models import with_any_head
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.draft_heads import plan_head
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, eagle3_for, header_only_target
from tests.engine.weights.gguf import hub as small_hub
from tests.engine.weights.gguf import small_model
from tests.engine.weights.sharing.machines import runtime_of, sharing_swarm, span_content

FIRST_HALF = range(2)


@pytest_asyncio.fixture(loop_scope="session")
async def swarm(tmp_path):
    async with sharing_swarm(tmp_path) as made:
        yield made


@pytest.fixture
def model_file(tmp_path, monkeypatch):
    """A model whose embedding has several chunks, and is read in several pieces."""
    monkeypatch.setattr(small_model, "VOCABULARY", 40_000)
    return small_model.write_model(tmp_path / "files" / "small-Q8_0.gguf", {"tokenizer.ggml.tokens": None})


async def two_sources(swarm, model_file):
    """Return a founder, a member with a copy of the file, and a joiner that has not downloaded from either."""
    founder, member = await swarm.found(model_file), await swarm.add()
    await member.open(model_file)
    first = await swarm.join()
    await swarm.remove(first)
    founder.tap.sent = member.tap.sent = 0
    return founder, member, await swarm.join(home=first.home)


async def flip(reply):
    reply.content = reply.content[:-1] + bytes([reply.content[-1] ^ 1])


async def shorten(reply):
    reply.content = reply.content[:-1]


async def lengthen(reply):
    reply.content += b"\0"


def finished_spans(machine):
    return list(machine.home.glob("dsd/spans/*/*.gguf"))


async def test_several_sources_share_the_work(swarm, model_file):
    founder, member, joiner = await two_sources(swarm, model_file)
    assert await joiner.span(FIRST_HALF) == await founder.span(FIRST_HALF)
    assert min(founder.tap.sent, member.tap.sent) > 0
    assert founder.tap.sent + member.tap.sent <= 1.25 * founder.model.cutter.cut(FIRST_HALF).weight_bytes


@pytest.mark.parametrize("tamper", [flip, shorten, lengthen])
async def test_bad_bytes_are_replaced_from_another_source(swarm, model_file, tamper, caplog):
    founder, member, joiner = await two_sources(swarm, model_file)
    member.tap.tamper = tamper
    assert await joiner.span(FIRST_HALF) == await founder.span(FIRST_HALF)
    assert 0 < member.tap.sent < 6 * CHUNK_BYTES
    assert [str(member.address) in record.message for record in caplog.records] == [True]


@pytest.mark.parametrize(("tamper", "cause"), [(flip, "fail their SHA-256"), (shorten, "bytes instead of")])
@pytest.mark.parametrize("is_open", [False, True], ids=["hash list", "tensors"])
async def test_bad_bytes_from_the_only_source_give_one_line_and_no_span(swarm, model_file, tamper, cause, is_open):
    founder = await swarm.found(model_file)
    joiner = await (swarm.join() if is_open else swarm.add())
    founder.tap.tamper = tamper
    with pytest.raises(NoPeers, match=f"^no peer delivers the model's weights: the peer at {founder.address} .*{cause}.*$"):
        await (joiner.span(FIRST_HALF) if is_open else joiner.follow())
    assert finished_spans(joiner) == []


@pytest.mark.parametrize("seconds", [1.5, 3600], ids=["slow", "frozen"])
async def test_a_slow_sources_chunks_are_fetched_from_another(swarm, model_file, monkeypatch, seconds):
    monkeypatch.setattr("dsd_engine.weights.sharing.fetcher.SLOW_SECONDS", 0.3)
    monkeypatch.setattr("dsd_engine.weights.sharing.source.CALL_SECONDS", 3.0)
    founder, member, joiner = await two_sources(swarm, model_file)
    delayed = []

    async def delay(reply):
        delayed.append(len(reply.content))
        await asyncio.sleep(seconds)

    member.tap.tamper = delay
    assert await joiner.span(FIRST_HALF) == await founder.span(FIRST_HALF)
    assert 0 < sum(delayed) < CHUNK_BYTES


def die_after(machine, nbytes):
    stopping = []

    async def die(reply):
        if machine.tap.sent >= nbytes:
            if not stopping:  # Several reads are in flight.
                stopping.append(asyncio.create_task(machine.server.stop(None)))
            await asyncio.Event().wait()

    machine.tap.tamper = die
    return stopping


async def test_a_dying_source_is_replaced(swarm, model_file):
    founder, _, joiner = await two_sources(swarm, model_file)
    expected, deaths = await founder.span(FIRST_HALF), die_after(founder, 1)
    assert await joiner.span(FIRST_HALF) == expected
    assert deaths


async def test_a_download_resumes_after_its_only_source_has_died(swarm, model_file):
    founder = await swarm.found(model_file)
    joiner, layers = await swarm.join(), range(1, 3)
    expected, total = await founder.span(layers), founder.model.cutter.cut(layers).weight_bytes
    loaded = []

    def progress(nbytes, total):
        loaded.append(nbytes)
        if nbytes > total // 2:
            raise PeerLost("interrupted")

    with pytest.raises(PeerLost):
        await joiner.span(layers, progress)
    die_after(founder, 0)
    with pytest.raises(NoPeers, match="no peer delivers"):
        await joiner.span(layers)
    member = await swarm.add()
    await member.open(model_file)
    assert await joiner.span(layers) == expected
    assert member.tap.sent == total - loaded[-2]


async def test_a_source_file_that_changes_is_no_longer_sent(swarm, model_file, caplog):
    founder = await swarm.found(model_file)
    joiner, sent = await swarm.join(), []
    size = model_file.stat().st_size

    async def replace_file(reply):
        if not sent:
            model_file.with_suffix(".new").write_bytes(b"private!" * (size // 8))
            model_file.with_suffix(".new").replace(model_file)
        sent.append(reply.content)

    founder.tap.tamper = replace_file
    with pytest.raises(NoPeers, match="no peer offers"):
        await joiner.span(FIRST_HALF)
    assert not any(b"private!" in content for content in sent)
    assert ["no longer offered" in record.message for record in caplog.records] == [True]
    assert finished_spans(joiner) == []


async def test_a_full_disk_gives_one_line_and_keeps_the_old_span(swarm, model_file, monkeypatch):
    founder = await swarm.found(model_file)
    joiner = await swarm.join()
    old = await joiner.span(range(2, 3))

    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_bytes", full)
        patch.setattr(span_files.os, "fsync", full)
        with pytest.raises(StorageFull, match=r"^layers 0:2 cannot be stored .*No space left.*$"):
            await joiner.span(FIRST_HALF)
        assert (await swarm.join()).model.shape == founder.model.shape  # The header need not be cached.
    assert [path.read_bytes() for path in finished_spans(joiner)] == [old]
    assert await joiner.span(FIRST_HALF) == await founder.span(FIRST_HALF)


async def test_a_damaged_cache_is_downloaded_again(swarm, model_file):
    founder = await swarm.found(model_file)
    joiner = await swarm.join()
    cached = list(joiner.home.glob("dsd/shared/*"))
    for path in cached:
        path.write_bytes(path.read_bytes()[:-1] + b"?")
    assert len(cached) == 2
    assert (await joiner.follow()).shape == founder.model.shape
    assert await joiner.span(FIRST_HALF) == await founder.span(FIRST_HALF)


async def test_the_upload_limit_holds_for_all_receivers_together(swarm, model_file):
    founder = await swarm.found(model_file, upload_megabits=80)
    joiners = [await swarm.join(), await swarm.join()]
    started, before = time.monotonic(), founder.tap.sent
    await asyncio.gather(*(one.run(list, one.model.weights.pieces("output.weight")) for one in joiners))
    assert (founder.tap.sent - before) / 10e6 < (time.monotonic() - started + 0.1) * 1.05


async def test_chunks_are_requested_one_at_a_time_from_a_busy_source(swarm, model_file):
    founder = await swarm.found(model_file)
    joiner = await swarm.join()
    running, concurrent = set(), []

    async def count(reply):
        running.add(id(reply))
        concurrent.append(len(running))
        await asyncio.sleep(0.002)
        running.remove(id(reply))

    founder.is_busy = True
    await joiner.run(list, joiner.model.weights.pieces("output_norm.weight"))  # Its reply says so.
    founder.tap.tamper = count
    await joiner.span(range(1, 3))
    assert set(concurrent) == {1}


async def test_stopping_a_node_aborts_its_pending_download(tmp_path, model_file):
    async with sharing_swarm(tmp_path) as swarm:
        founder = await swarm.found(model_file)
        joiner, is_asked = await swarm.join(), asyncio.Event()

        async def freeze(reply):
            is_asked.set()
            await asyncio.Event().wait()

        founder.tap.tamper = freeze
        download = asyncio.create_task(joiner.span(FIRST_HALF))
        await is_asked.wait()
    with pytest.raises(PeerLost, match="was stopped"):
        await download


async def test_a_file_that_fails_its_checksum_is_not_offered(swarm, model_file):
    (model_file.parent / "SHA256SUMS").write_text(f"{'0' * 64}  {model_file.name}\n")
    founder = await swarm.add()
    assert await founder.open(model_file) == ""
    with pytest.raises(InvalidWeights):
        await founder.span(FIRST_HALF)


@pytest.mark.parametrize("kind", ["mtp", "eagle3"])
async def test_the_founders_draft_head_is_passed_on(swarm, tmp_path, kind):
    pytest.importorskip("xllamacpp")
    target = header_only_target()
    head_file = (target.only_mtp() if kind == "mtp" else eagle3_for(target)).write(tmp_path / "elsewhere" / "head.gguf")
    founder = await swarm.found(target.without_mtp().write(tmp_path / "files" / "tiny.gguf"), draft_head=str(head_file))

    def last_files(model, runtime):
        file, lease = runtime.span_file(range(4, LAYERS))
        paths, leases = [file.path], [lease]
        if runtime.head.own:
            path, lease = span_files.provide(span_files.root() / "head", range(1), *runtime.head.own, lambda *_: None)
            paths, leases = [*paths, path], [*leases, lease]
        for each in leases:
            each.close()
        return [path.read_bytes() for path in paths]

    async def follow_with_head():
        machine = await swarm.join(draft_head="auto")
        runtime = await machine.run(with_any_head, machine.model, runtime_of(machine.model), None)
        assert runtime.head.file.kind == kind
        files = await machine.run(last_files, machine.model, runtime)
        await machine.offer()
        return files

    own = founder.model
    runtime = runtime_of(own).with_head(plan_head(Weights.of([LocalFile.open(head_file)]), own.weights, own.cutter))
    expected = await founder.run(last_files, own, runtime)
    assert await follow_with_head() == expected
    await swarm.remove(founder)
    assert await follow_with_head() == expected


# -- hub models --------------------------------------------------------------------------------------------------------


@pytest.fixture
def hub(model_file, tmp_path, monkeypatch):
    with small_hub.serving(model_file.parent, tmp_path / "home", monkeypatch) as served:
        yield served


async def hub_founder(swarm, layers):
    founder = await swarm.found(small_hub.REPOSITORY, name=small_hub.REPOSITORY)
    await founder.span(layers)
    await founder.offer()
    return founder


async def test_a_lan_peer_is_preferred_to_the_hub(swarm, hub):
    founder = await hub_founder(swarm, range(3))
    joiner = await swarm.join()
    expected = await founder.span(FIRST_HALF)
    hub.requests.clear()
    assert await joiner.span(FIRST_HALF) == expected
    assert hub.requests == []


async def test_the_hub_supplies_what_peers_lack_or_get_wrong(swarm, hub, model_file, tmp_path):
    founder = await hub_founder(swarm, range(3))
    local = await swarm.add(share_weights=False)
    await local.open(model_file)
    joiner = await swarm.join()
    assert await joiner.span(range(2, 4)) == await local.span(range(2, 4))
    assert 0 < founder.tap.sent < CHUNK_BYTES
    founder.tap.tamper = flip
    assert await joiner.span(FIRST_HALF) == await local.span(FIRST_HALF)


async def test_the_hub_is_preferred_to_a_peer_outside_the_lan(swarm, hub, monkeypatch):
    founder = await hub_founder(swarm, range(3))
    monkeypatch.setattr("dsd_engine.weights.sharing.source._is_private", lambda address: False)
    joiner = await swarm.join()
    assert await joiner.span(FIRST_HALF) == await founder.run(span_content, founder.model, FIRST_HALF)
    assert founder.tap.sent == 0


def away(*_, **__):
    raise ModelUnavailable("the hub cannot be reached", "check the network")


async def test_a_joiner_gets_the_layers_that_the_founder_has_stored_since_its_order(swarm, hub, monkeypatch):
    founder = await swarm.found(small_hub.REPOSITORY, name=small_hub.REPOSITORY)
    ordered_root = await founder.offer()
    expected = await founder.span(range(4))
    assert await founder.offer() != ordered_root
    monkeypatch.setattr("dsd_engine.loader.shared_models.find_wanted", away)
    joiner = await swarm.add()
    joiner.model = await joiner.run(joiner.sharing.find_served, swarm.wanted, ordered_root)
    assert await joiner.span(range(4)) == expected


async def test_without_the_hub_a_joiner_needs_a_founder_that_has_all_layers(swarm, hub, monkeypatch):
    founder = await hub_founder(swarm, range(3))
    monkeypatch.setattr("dsd_engine.loader.shared_models.find_wanted", away)
    with pytest.raises(ModelUnavailable):
        await swarm.join()
    expected = await founder.span(range(2, 4))
    await founder.offer()
    hub.requests.clear()
    assert await (await swarm.join()).span(range(2, 4)) == expected
    assert hub.requests == []

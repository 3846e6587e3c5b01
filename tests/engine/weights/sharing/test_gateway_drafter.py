"""The draft model that a node fetches for the gateway of `dsd up`, from the founder or by itself."""

import asyncio
import json
from dataclasses import replace
from itertools import cycle
from types import SimpleNamespace

import pytest
import pytest_asyncio

from dsd_core.errors import ModelUnavailable, UsageError
from dsd_core.local_state.fetched_drafter import FetchedDrafter
from dsd_core.membership.record import SharingInfo, State
from dsd_core.network.access.founder import sign_order, verified_order
from dsd_core.network.identity import Identity
from dsd_core.planning.drafter_choice import LARGER_ACCEPTANCE, DraftModel, Round
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.loader import siblings
from dsd_engine.loader.find import find_model
from dsd_engine.weights.disk.stored_models import last_served, remove_model
from dsd_engine.weights.gguf.weights import Weights
from dsd_node.sharing import gateway_drafter
from dsd_node.sharing.drafter_cancellation import cancel_drafter_download
from dsd_node.sharing.drafter_sizes import SIZING_POLLS, Sizes
from dsd_node.sharing.gateway_drafter import DrafterCandidate, DrafterRequest, next_candidate
from tests.conftest import eventually
from tests.core.membership.conftest import HOLDING, record_of
from tests.engine.weights.gguf.hub import REPOSITORY, serving
from tests.engine.weights.gguf.small_model import VOCABULARY, write_model
from tests.engine.weights.sharing.machines import runtime_of, sharing_swarm

OWN, OFFERED = DrafterCandidate("org/sibling"), DrafterCandidate("small.gguf", "ab" * 32)
EVENTS = {"json": True, "wait": True}


@pytest.mark.parametrize(
    ("founder", "held", "may_wait", "wanted"),
    [
        (None, None, True, OWN),
        (None, OFFERED, True, None),
        ({}, None, True, OWN),
        ({"state": State.JOINING}, None, True, None),
        ({"holding": replace(HOLDING, manifest_hash="cd" * 32)}, None, True, None),
        ({"state": State.JOINING}, None, False, OWN),
        ({"sharing": SharingInfo(drafter="small.gguf")}, None, True, None),
        ({"sharing": SharingInfo(drafter="small.gguf", drafter_root=OFFERED.root)}, OWN, True, OFFERED),
        ({"sharing": SharingInfo(drafter=OWN.name, drafter_root=OFFERED.root)}, OWN, True, None),
    ],
    ids=["alone", "founder left", "none", "loads", "switches", "too slow", "downloads", "offers another", "offers the same"],
)
def test_the_founders_drafter_is_awaited_and_preferred(founder, held, may_wait, wanted):
    record = None if founder is None else record_of(Identity.ephemeral(), **founder)
    assert next_candidate(OWN.name, held, record, HOLDING, may_wait=may_wait) == wanted


@pytest_asyncio.fixture(loop_scope="session")
async def swarm(tmp_path, monkeypatch):
    monkeypatch.setattr(gateway_drafter, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(GgufModel, "runtime", lambda model, *_: replace(runtime_of(model), name=model.name))
    async with sharing_swarm(tmp_path) as swarm:
        await swarm.found(write_model(tmp_path / "target.gguf"), **EVENTS)
        yield swarm


async def outcome(capsys, machine, choice, lacking_bytes=0):
    """Ask a machine for a drafter, and return its events up to the first that ends an attempt."""
    await machine.run(lambda: None)  # selects its cache
    machine.sharing.drafter.follow(DrafterRequest(machine.model, choice, "cpu", lacking_bytes))
    events = []
    async with asyncio.timeout(20):
        while not events or events[-1]["state"] not in ("ready", "failed"):
            await asyncio.sleep(0.01)
            events += map(json.loads, capsys.readouterr().out.splitlines())
    return events


async def test_another_machine_gets_the_founders_drafter_from_it(swarm, tmp_path, capsys):
    founder, file = swarm.machines[0], write_model(tmp_path / "small.gguf", seed=1)
    own = FetchedDrafter.decode((await outcome(capsys, founder, str(file)))[-1]["drafter"])
    assert (own.name, own.title, own.root) == (str(file), "small.gguf", "")

    joined = await swarm.join(**EVENTS)
    sent_before = founder.tap.sent
    *_, downloading, ready = await outcome(capsys, joined, "auto")
    copy = FetchedDrafter.decode(ready["drafter"])
    assert copy == replace(own, name="small.gguf", root=founder.record().sharing.drafter_root)
    assert (downloading["name"], downloading["from_peers"]) == ("small.gguf", True)
    assert downloading["total_bytes"] <= founder.tap.sent - sent_before


@pytest.mark.parametrize(
    ("kind", "cause"),
    [("missing", "there is no file"), ("damaged", "not a GGUF file"), ("foreign", "different token ids"), ("large", "2.0 GiB")],
)
async def test_a_drafter_that_cannot_be_used_is_one_line_and_is_not_offered(swarm, tmp_path, capsys, kind, cause):
    founder, file = swarm.machines[0], tmp_path / "small.gguf"
    if kind == "damaged":
        file.write_bytes(b"<html>" * 100)
    elif kind != "missing":
        write_model(file, {"tokenizer.ggml.tokens": [f"other {number}" for number in range(VOCABULARY)]})
    failed = (await outcome(capsys, founder, str(file), 2 << 30 if kind == "large" else 0))[-1]
    assert (failed["state"], cause in failed["message"], ";" in failed["message"]) == ("failed", True, False)
    assert founder.record().sharing.drafter == ""


async def test_a_drafter_is_in_use_and_on_record_until_the_node_needs_it_no_longer(swarm, tmp_path, capsys):
    await outcome(capsys, swarm.machines[0], str(write_model(tmp_path / "small.gguf", seed=1)))
    joined = await swarm.join(**EVENTS)
    record = joined.sharing.drafter.last_served = last_served("joined", tmp_path)
    await outcome(capsys, joined, "auto")
    with pytest.raises(UsageError, match="in use"):
        remove_model("small.gguf")
    assert json.loads(record.path.read_text())["spans"]["drafter"]
    joined.sharing.drafter.follow(None)
    await eventually(lambda: not json.loads(record.path.read_text())["spans"]["drafter"])
    assert remove_model("small.gguf")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    write_model(tmp_path / "repository" / "small-Q8_0.gguf", seed=1, kind=8)
    with serving(tmp_path / "repository", tmp_path / "home", monkeypatch) as hub:
        yield hub


async def test_after_a_switch_on_request_only_a_stored_drafter_is_used(hub, swarm, capsys, monkeypatch):
    founder, name, by_owner = swarm.machines[0], f"{REPOSITORY}:Q8_0", swarm.order
    on_request = sign_order(swarm._identity, replace(verified_order(by_owner, swarm.secret), is_stored_only=True))
    fetched, pieces = [], Weights.pieces
    monkeypatch.setattr(Weights, "pieces", lambda weights, name: (fetched.append(name), pieces(weights, name))[1])
    swarm.order = on_request
    refused = (await outcome(capsys, founder, name))[-1]
    assert (refused["state"], "`dsd use`" in refused["message"], fetched) == ("failed", True, [])

    swarm.order = by_owner
    assert (await outcome(capsys, founder, name))[-1]["state"] == "ready"
    assert fetched

    swarm.order = on_request
    founder.sharing.drafter.follow(None)
    assert (await outcome(capsys, founder, name))[-1]["state"] == "ready"


@pytest.mark.parametrize("choice", ["auto", f"{REPOSITORY}:Q8_0"])
async def test_a_cancelled_download_is_not_retried_until_the_next_start(hub, swarm, tmp_path, capsys, monkeypatch, choice):
    founder, pieces = swarm.machines[0], Weights.pieces
    monkeypatch.setattr(gateway_drafter, "_own_pick", lambda *_: f"{REPOSITORY}:Q8_0")
    monkeypatch.setattr(gateway_drafter, "PROGRESS_SECONDS", 0)
    monkeypatch.setattr(gateway_drafter, "RETRY_SECONDS", 0)
    monkeypatch.setattr(founder.sharing.drafter, "_data_dir", tmp_path)
    monkeypatch.setattr(Weights, "pieces", lambda *arguments: cancel_drafter_download(tmp_path) or pieces(*arguments))
    assert "its download was cancelled" in (await outcome(capsys, founder, choice))[-1]["message"]
    monkeypatch.setattr(Weights, "pieces", pieces)
    await asyncio.sleep(0.1)
    assert (capsys.readouterr().out, founder.record().sharing.drafter) == ("", "")
    founder.sharing.drafter.follow(None)
    assert (await outcome(capsys, founder, choice))[-1]["state"] == "ready"


@pytest.mark.faults("gguf")
@pytest.mark.parametrize(("of_target", "of_drafter"), [("cpu", "cpu"), ("xpu", "auto")])
def test_a_gguf_drafter_chooses_its_own_device_if_only_pytorch_knows_the_targets(target, tmp_path, of_target, of_drafter):
    request = DrafterRequest(siblings.find_model(str(target)), "auto", of_target, 0)
    assert gateway_drafter._device_for(siblings.find_model(str(write_model(tmp_path / "small.gguf"))), request) == of_drafter


OTHER_IDS = {"tokenizer.ggml.tokens": [f"token {number}" for number in reversed(range(VOCABULARY))]}
"""The target's tokens under other ids."""


async def test_a_named_drafter_with_another_tokenizer_is_planned_for_and_fetched(swarm, tmp_path, capsys):
    founder, file = swarm.machines[0], str(write_model(tmp_path / "other.gguf", OTHER_IDS, seed=1))
    size = siblings.drafter_size(founder.model, file)
    assert (0 < size.weights < size.memory, size.is_general) == (True, False)
    assert FetchedDrafter.decode((await outcome(capsys, founder, file))[-1]["drafter"]).title == "other.gguf"


@pytest.mark.faults("weights")
async def test_a_family_without_a_sibling_gets_the_general_drafter_and_shares_it(hub, swarm, capsys, monkeypatch):
    name = f"{REPOSITORY}:Q8_0"
    write_model(hub.directory / "small-Q8_0.gguf", OTHER_IDS, seed=1, kind=8)
    monkeypatch.setattr(siblings, "GENERAL_DRAFTER", siblings.Sibling(("", 0), 1, 8, "", name))
    founder = swarm.machines[0]
    assert FetchedDrafter.decode((await outcome(capsys, founder, "auto"))[-1]["drafter"]).title == name
    await eventually(lambda: founder.record().sharing.drafter_root)
    hub.status = 404
    *_, downloading, ready = await outcome(capsys, await swarm.join(**EVENTS), "auto")
    assert (downloading["from_peers"], FetchedDrafter.decode(ready["drafter"]).title) == (True, name)


async def offered_from_hub(swarm, capsys):
    founder = swarm.machines[0]
    await outcome(capsys, founder, f"{REPOSITORY}:Q8_0")
    await eventually(lambda: founder.record().sharing.drafter_root)
    return founder


@pytest.mark.sampled("core")
@pytest.mark.parametrize("can_link", [True, False])
async def test_layers_from_the_hub_are_not_fetched_again_for_the_founders_drafter(hub, swarm, capsys, monkeypatch, can_link):
    if not can_link:
        monkeypatch.setattr("dsd_engine.llama_cpp.runtime.can_stream", lambda: False)
    founder, joined = await offered_from_hub(swarm, capsys), await swarm.join(**EVENTS)
    await joined.run(lambda: runtime_of(find_model(f"{REPOSITORY}:Q8_0")).download(range(1, 4)))
    fetched, pieces = [], Weights.pieces
    monkeypatch.setattr(Weights, "pieces", lambda weights, name: (fetched.append(name), pieces(weights, name))[1])
    ready = (await outcome(capsys, joined, "auto"))[-1]
    assert FetchedDrafter.decode(ready["drafter"]).root == founder.record().sharing.drafter_root
    assert {name.split(".")[1] for name in fetched if name.startswith("blk.")} == {"0"}


@pytest.mark.parametrize("has_hub", [True, False])
async def test_the_hub_is_preferred_to_a_founder_outside_the_lan(hub, swarm, capsys, monkeypatch, has_hub):
    def away(name):
        raise ModelUnavailable("the hub cannot be reached", "check the network")

    await offered_from_hub(swarm, capsys)
    joined = await swarm.join(**EVENTS)
    monkeypatch.setattr("dsd_engine.weights.sharing.source.MAX_LAN_ROUND_TRIP", 0.0)
    if not has_hub:
        monkeypatch.setattr(gateway_drafter, "find_model", away)
    *_, downloading, ready = await outcome(capsys, joined, "auto")
    assert downloading["from_peers"] == bool(FetchedDrafter.decode(ready["drafter"]).root) == (not has_hub)


@pytest.mark.parametrize("whose", ["founder's", "recommended"])
async def test_a_drafter_beyond_the_nodes_plan_gives_way_to_the_sibling(swarm, tmp_path, capsys, monkeypatch, whose):
    large, sibling = write_model(tmp_path / "large.gguf", seed=1), write_model(tmp_path / "sibling.gguf", seed=2, kind=8)
    if whose == "founder's":
        await outcome(capsys, swarm.machines[0], str(large))
        await eventually(lambda: swarm.machines[0].record().sharing.drafter_root)
    else:
        monkeypatch.setattr(gateway_drafter, "_own_pick", lambda *_: str(large))
    monkeypatch.setattr(gateway_drafter, "drafter_for", lambda _: str(sibling))
    joined, events = await swarm.join(**EVENTS), []
    model = find_model(str(sibling))
    memory = model.runtime().size(model.shape.max_positions).span_bytes(range(model.shape.num_layers))
    await joined.run(lambda: None)  # selects its cache
    joined.sharing.drafter.follow(DrafterRequest(joined.model, "auto", "cpu", 0, memory))

    def is_ready():
        events.extend(map(json.loads, capsys.readouterr().out.splitlines()))
        return any(event.get("state") == "ready" for event in events)

    await eventually(is_ready)
    [refusal] = [event["message"] for event in events if event.get("state") == "failed"]
    assert refusal.startswith("cannot use large.gguf: it needs")
    assert FetchedDrafter.decode(events[-1]["drafter"]).title == "sibling.gguf"


SMALL, LARGER = f"{REPOSITORY}:Q8_0", f"{REPOSITORY}:Q4_0"
FAMILY = DraftModel(SMALL, 680_000_000, 1 << 30), DraftModel(LARGER, 1_120_000_000, 2 << 30, LARGER_ACCEPTANCE)
LAN, OCEAN = Round(0.04, 0.002), Round(0.18, 0.14)


@pytest.fixture
def sized(hub, swarm, capsys, monkeypatch):
    """A founder whose family has two sizes. `rounds` are what its polls see, and `titles` what its gateway was given."""
    write_model(hub.directory / "larger-Q4_0.gguf", seed=2)
    monkeypatch.setattr(gateway_drafter, "_own_pick", lambda *_: SMALL)
    founder, events = swarm.machines[0], []
    state = SimpleNamespace(rounds=cycle([OCEAN]), polls=0, founder=founder, events=events)

    def round_in(_):
        state.polls += 1
        return next(state.rounds)

    def titles():
        events.extend(map(json.loads, capsys.readouterr().out.splitlines()))
        return [FetchedDrafter.decode(event["drafter"]).title for event in events if event.get("state") == "ready"]

    async def start(choice="auto", memory=2 << 30):
        await founder.run(lambda: None)  # selects its cache
        founder.sharing.drafter.follow(
            DrafterRequest(founder.model, choice, "cpu", 0, memory, sizes=Sizes(FAMILY, 300e9, round_in))
        )
        await eventually(titles)

    state.titles, state.start = titles, start
    return state


@pytest.mark.faults("weights")
async def test_a_far_pipeline_gets_the_larger_size_after_the_small_one_and_neither_is_fetched_twice(sized, hub):
    await sized.start()
    await eventually(lambda: sized.titles() == [SMALL, LARGER])
    assert sized.founder.record().sharing.drafter == SMALL
    requests = hub.lookups + hub.requests
    for round_, count in ((LAN, 3), (OCEAN, 4)):
        sized.rounds = cycle([round_])
        await eventually(lambda count=count: len(sized.titles()) == count)
    assert (sized.titles(), hub.lookups + hub.requests) == ([SMALL, LARGER] * 2, requests)


@pytest.mark.faults("weights")
@pytest.mark.parametrize(
    ("rounds", "memory"), [([LAN, *[OCEAN] * (SIZING_POLLS - 1)], 2 << 30), ([OCEAN], 1 << 30)], ids=["late answers", "memory"]
)
async def test_the_small_size_stays_through_late_answers_and_without_memory(sized, rounds, memory):
    sized.rounds = cycle(rounds)
    await sized.start(memory=memory)
    await eventually(lambda: sized.polls > 3 * SIZING_POLLS)
    assert sized.titles() == [SMALL]


@pytest.mark.faults("weights")
async def test_a_named_drafter_keeps_its_size(sized):
    await sized.start(SMALL)
    await asyncio.sleep(3 * SIZING_POLLS * gateway_drafter.POLL_SECONDS)
    assert (sized.titles(), sized.polls) == ([SMALL], 0)


@pytest.mark.faults("weights")
async def test_a_larger_size_that_cannot_be_fetched_is_no_warning_and_leaves_the_small_one(sized, hub):
    (hub.directory / "larger-Q4_0.gguf").write_bytes(b"<html>" * 100)
    await sized.start()
    await eventually(lambda: sized.polls > 3 * SIZING_POLLS)
    assert sized.titles() == [SMALL, SMALL]
    assert "failed" not in [event["state"] for event in sized.events]

"""How a gateway treats the model of a machine's second node, given peer lists."""

import asyncio
from contextlib import AsyncExitStack, nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_client.gateway.models import model_picker, model_pool, model_router
from dsd_client.gateway.models.infill_model import with_infill_model
from dsd_client.gateway.models.model_cards import ModelCards
from dsd_client.gateway.models.model_picker import ModelPicker
from dsd_client.gateway.models.model_router import ModelRouter
from dsd_client.gateway.models.served_model import ServedModel
from dsd_client.gateway.models.switch_consent import owners_app
from dsd_client.gateway.openai.routes import model_entry
from dsd_client.gateway.protocol.errors import NotReady
from dsd_client.gateway.protocol.inference import InferenceRequest, Infill, RawPrompts
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.peers.diagnosis import refusals_of_other_models
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_client.swarm.peers.switch_calls import Inventory
from dsd_core.errors import ModelNotFound
from dsd_core.membership.departures import Departure
from dsd_core.membership.orders import Order, OrderedModel
from dsd_core.membership.record import Capacity, MachineInfo, Reachability, State
from dsd_core.membership.relays import sole_relay
from dsd_core.network.identity import Identity
from dsd_core.planning.model_mismatch import find_mismatch
from dsd_core.planning.needs import wanted_model
from dsd_core.planning.switch.stored import StoredModel, StoredSpan
from dsd_core.reporting.other_models import other_models
from dsd_core.reporting.swarm_wait import what_is_missing
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.core.membership.conftest import HOLDING, record_of

pytestmark = pytest.mark.quick

BIG, SMALL, OTHER = (OrderedModel(name, digits * 32) for name, digits in (("big", "bb"), ("small", "aa"), ("other", "cc")))
GAP = InferenceRequest(Infill(["def f("], "):"))


def node(model, span=range(4), swarm=b"private", **machine):
    holding = replace(HOLDING, model=model.name, manifest_hash=model.manifest_hash, span=span)
    stated = {"capacity": Capacity(100, 200, context_tokens=175), "machine": MachineInfo("desk", **machine)}
    return record_of(Identity.ephemeral(), swarm=swarm, holding=holding, **stated)


FIRST, SECOND = node(BIG, second_model="small"), node(SMALL, voucher=bytes(96))
ORDER = Order(FIRST.peer, b"", 1, BIG)
BOTH, WITHOUT_SECOND = SwarmListing((FIRST, SECOND), ORDER), SwarmListing((FIRST,), ORDER, (Departure(SECOND, 0.0),))
STOPPED_SECOND = Departure(replace(SECOND, state=State.DRAINING), 0.0)
ENDED = replace(WITHOUT_SECOND, records=(replace(FIRST, machine=MachineInfo("desk")),))


class Tokenizer:
    chat_template = "{{ messages }}"

    def __init__(self, infills):
        self._names = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"] if infills else []

    def get_vocab(self):
        return {name: number for number, name in enumerate(self._names)}


class Gateway:
    """A router and a picker whose clients are stand-ins. The founder has stored SMALL, also under another name."""

    def __init__(self, monkeypatch):
        self.infilling, self.drafters = {"big", "small", "other"}, {}
        monkeypatch.setattr(model_pool, "_open_client", self._open_client)
        monkeypatch.setattr(model_picker, "take_inventory", self._take_inventory)
        self.start()

    def start(self, **options):
        self.router = ModelRouter((), ClientConfig(drafter="fetched:", **options), lambda _: None)
        self.picker = ModelPicker(self.router)
        self.picker.connect(object())

    async def open(self, listing, default=BIG):
        self.router.open(ServedModel(self._client(default.name, default), default.name, AsyncExitStack()))
        await self.router.update(listing)

    def _client(self, name, shape):
        return SimpleNamespace(target=SimpleNamespace(name=name, shape=shape, tokenizer=Tokenizer(name in self.infilling)))

    async def _open_client(self, config, cleanup):
        name = config.model.names[0]
        self.drafters[name] = config.drafter
        return self._client(name, config.model)

    async def _take_inventory(self, swarm, listing):
        spans = (StoredSpan(model, range(4), 4, 512, 512, 1, "", "", 0) for model in (SMALL, replace(SMALL, name="copy")))
        return Inventory([StoredModel(span, 0, 512) for span in spans])


@pytest.fixture
def gateway(monkeypatch):
    return Gateway(monkeypatch)


def test_a_second_model_is_never_taken_for_the_swarms():
    half = replace(FIRST, holding=replace(FIRST.holding, span=range(2)))
    assert wanted_model([SECOND]) is None
    assert wanted_model([SECOND, node(SMALL, voucher=bytes(96)), half]).names == ("big",)
    assert SwarmListing((SECOND,), ORDER).default() is None
    assert "no node holds layers 2:4 of 'big'" in what_is_missing([half, SECOND]).message
    assert find_mismatch(half, [SECOND]) is find_mismatch(SECOND, [FIRST]) is None
    assert refusals_of_other_models([half, SECOND], FIRST.holding) == {}


def test_a_second_node_behind_its_own_machines_relay_is_no_weak_point():
    assert sole_relay([FIRST, replace(SECOND, reachability=Reachability.RELAYED, relays=FIRST.addresses)]) is None


def test_the_marks_travel_in_a_record_and_count_only_in_a_private_swarm():
    first, second = (record_from_wire(record_to_wire(record)) for record in (FIRST, SECOND))
    assert (first.second_model, first.is_second, second.is_second) == ("small", False, True)
    assert (replace(first, swarm=b"").second_model, replace(second, swarm=b"").is_second) == ("", False)
    garbled = record_to_wire(FIRST)
    garbled.voucher, garbled.second_model = b"short", b"\xff\x1b" + b"x" * 999
    assert record_from_wire(garbled).machine == MachineInfo("desk", second_model="x" * 128)


def test_the_status_describes_the_second_model_in_each_state():
    def described(listing, shown=BIG):
        return [model.describe() for model in other_models(listing.records, listing.departed, shown)]

    assert described(BOTH) == ["small runs on desk, with a context of 175 tokens"]
    assert described(BOTH, SMALL) == ["big runs on desk, with a context of 175 tokens"]
    assert described(WITHOUT_SECOND)[0].startswith("small is not ready: desk has not loaded it; ")
    assert described(ENDED) == []
    assert described(SwarmListing((*ENDED.records, node(OTHER)))) == ["other runs on desk, with a context of 175 tokens"]


async def test_the_second_model_drafts_by_recall_and_its_client_stays_open(gateway, monkeypatch):
    await gateway.open(replace(BOTH, records=(*BOTH.records, node(OTHER))))
    assert set(gateway.router.names) == {"big", "small", "other"}
    for name in ("small", "other"):
        await gateway.picker.get(name)
    assert gateway.drafters == {"small": "recall", "other": "fetched:"}
    monkeypatch.setattr(model_pool, "IDLE_SECONDS", -1.0)
    await gateway.router.pool.close_unused()
    assert [model.name for model in gateway.router.pool.loaded] == ["big", "small"]


async def test_the_second_models_client_opens_before_the_first_request(gateway):
    await gateway.open(BOTH)
    opening = asyncio.create_task(gateway.router.keep_seconds_open())
    for _ in range(10):
        await asyncio.sleep(0)
    opening.cancel()
    await asyncio.wait([opening])
    assert list(gateway.drafters) == ["small"]


@pytest.mark.parametrize("was_loaded", [False, True])
@pytest.mark.parametrize(
    ("listing", "cause"),
    [
        (WITHOUT_SECOND, "desk has not loaded it"),
        (replace(WITHOUT_SECOND, departed=(STOPPED_SECOND,)), "its node on desk was paused or stopped"),
        (replace(BOTH, records=(FIRST, replace(SECOND, state=State.JOINING))), "desk has not loaded it"),
        (SwarmListing((node(BIG),), ORDER, (Departure(FIRST, 0.0), Departure(SECOND, 0.0))), "desk stopped answering"),
    ],
)
async def test_no_request_switches_to_a_second_model_that_is_down(gateway, listing, cause, was_loaded):
    await gateway.open(BOTH)
    if was_loaded:
        await gateway.picker.get("small")
    await gateway.router.update(listing)
    for request in (gateway.picker.get("small"), with_infill_model(gateway.router, GAP)):
        with pytest.raises(NotReady, match=f"'small' is not ready: {cause}"):
            await request
    with pytest.raises(ModelNotFound, match="kept loaded under another name"):
        await gateway.picker.find("copy")
    assert await gateway.picker.stored() == {}


@pytest.mark.parametrize("was_loaded", [False, True])
async def test_an_absent_second_model_that_is_known_to_lack_fim_tokens_stops_no_infill(gateway, monkeypatch, was_loaded):
    gateway.infilling = {"big"}
    await gateway.open(BOTH)
    if was_loaded:
        await gateway.picker.get("small")
    monkeypatch.setattr(model_router, "ABSENCE_SECONDS", -1.0)
    await gateway.router.update(WITHOUT_SECOND)
    with nullcontext() if was_loaded else pytest.raises(NotReady):
        assert await with_infill_model(gateway.router, GAP) is GAP


@pytest.mark.parametrize("was_loaded", [False, True])
@pytest.mark.parametrize("loading", [SECOND, node(SMALL)], ids=["second", "other"])
async def test_a_model_is_listed_as_loading_until_it_takes_requests(gateway, loading, was_loaded):
    await gateway.open(replace(BOTH, records=(FIRST, loading)))
    if was_loaded:
        await gateway.router.load(gateway.router.others["small"], "small")
    await gateway.router.update(replace(BOTH, records=(FIRST, replace(loading, state=State.JOINING))))
    cards = ModelCards(gateway.picker, embedder=None, sampling={})
    card = await cards._describe_other("small", gateway.router.others["small"], may_load=True)
    assert (card.is_served, model_entry(card)["status"]) == (False, {"value": "loading"})


async def test_an_ended_second_model_is_a_stored_one_again(gateway):
    owners_app.set("curl")
    await gateway.open(BOTH)
    await gateway.picker.get("small")
    await gateway.router.update(ENDED)
    assert (gateway.router.names, (await gateway.picker.find("small")).model) == (("big",), SMALL)


async def test_the_second_model_answers_before_the_swarms_is_ready_and_during_a_switch(gateway):
    gateway.router.preview(BOTH)
    assert (gateway.router.names, (await gateway.picker.get("small")).name) == (("small",), "small")
    await gateway.open(BOTH)
    small = await gateway.picker.get("small")
    loading = replace(node(OTHER, second_model="small"), state=State.JOINING)
    await gateway.router.update(SwarmListing((loading, SECOND), replace(ORDER, current=OTHER)))
    assert (gateway.router.is_switching, await gateway.picker.get("small")) == (True, small)


@pytest.mark.parametrize(
    ("infilling", "chosen"), [({"big", "small"}, "small"), ({"big", "other"}, None), ({"other"}, "other"), (set(), None)]
)
async def test_an_infill_without_a_model_goes_to_the_first_with_fim_tokens(gateway, infilling, chosen):
    gateway.infilling = infilling
    await gateway.open(replace(BOTH, records=(*BOTH.records, node(OTHER))))
    raw = InferenceRequest(RawPrompts(["<|fim_prefix|>a<|fim_suffix|>b<|fim_middle|>"]))
    assert [(await with_infill_model(gateway.router, request)).model for request in (GAP, raw)] == [chosen] * 2
    for request in (replace(GAP, model="big"), InferenceRequest(RawPrompts(["Once upon"]))):
        assert await with_infill_model(gateway.router, request) is request


async def test_no_stranger_gets_an_infill_without_a_model(gateway):
    gateway.infilling = {"small"}
    await gateway.open(SwarmListing(tuple(replace(record, swarm=b"") for record in BOTH.records)))
    assert (await with_infill_model(gateway.router, GAP)).model is None


async def test_a_machine_with_its_own_model_keeps_that_as_its_default_and_serves_the_swarms(gateway):
    gateway.start(model="other")
    await gateway.open(SwarmListing((node(BIG), node(OTHER)), ORDER), default=OTHER)
    assert [(await gateway.picker.get(name)).name for name in (None, "big")] == ["other", "big"]
    assert await gateway.picker.stored() == {}


async def test_many_second_models_leave_room_for_the_swarms_next_and_for_any_other(gateway):
    smalls = [OrderedModel(f"small{number}", f"0{number}" * 32) for number in range(model_pool.MAX_LOADED_MODELS)]
    seconds = [node(model, voucher=bytes(96)) for model in smalls]
    firsts = [node(BIG, second_model=model.name) for model in smalls]

    async def open_seconds():
        opening = asyncio.create_task(gateway.router.keep_seconds_open())
        for _ in range(50):
            await asyncio.sleep(0)
        opening.cancel()
        await asyncio.wait([opening])

    await gateway.open(SwarmListing((*firsts, *seconds), ORDER))
    await open_seconds()
    switched = [node(OTHER, second_model=model.name) for model in smalls]
    loading = [replace(record, state=State.JOINING) for record in switched]
    await gateway.router.update(SwarmListing((*loading, *seconds), replace(ORDER, current=OTHER)))
    await open_seconds()
    await gateway.router.update(SwarmListing((*switched, *seconds), replace(ORDER, current=OTHER)))
    assert gateway.router.default.name == "other"
    assert [(await gateway.picker.get(model.name)).name for model in smalls] == [model.name for model in smalls]

    loaded = gateway.router.pool.loaded
    await open_seconds()
    assert gateway.router.pool.loaded == loaded, "no client is closed only to open another ahead of its requests"

"""Machines on the web page in Chromium: their names, the wait for a swarm, and the owner's controls."""

import asyncio
import json
import socket
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from dsd_client.swarm.peers.peer_view import PeerView, Survey, listing
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.address import Address
from dsd_core.errors import AddressInUse, NoPeers, TimedOut
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import Capacity, MachineInfo, PlacementInfo, State
from dsd_core.network.identity import Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.reporting.swarm_wait import SwarmWait, what_is_missing
from dsd_core.system.tasks import cancel_all
from dsd_core.waiting import Reason
from dsd_core.wire.records import record_from_wire, record_to_wire
from dsd_engine.pytorch.runtime import TorchRuntime
from dsd_launcher.progress import HANDING_OVER
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from tests.client.gateway.chat_page import ask, browser, exchange, ready_page, screenshot, send
from tests.client.gateway.conftest import OWNER_KEY, client, served
from tests.client.gateway.page_storage import open_stored
from tests.conftest import eventually
from tests.core.membership.conftest import HOLDING, record_of
from tests.end_to_end.conftest import commands
from tests.faults.test_page import OVERFLOWING, VERSION_1, plain_texts

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "commands"]

GIB = 1 << 30
MODEL = "Qwen/Qwen3-32B-GGUF:Q4_K_M"
CODE = "7K2M9-QX4TB-W8HDR-3NF6ZC"
SCREENS = {"desktop": (1366, 850, "light"), "phone": (390, 844, "dark"), "small": (320, 568, "light")}


def record(name, span, state=State.SERVING, *, host=10, **machine):
    """Return the record of a node of a 64-layer model, as it arrives over the wire."""
    sent = record_of(
        Identity.ephemeral(),
        addresses=(Address(f"192.168.1.{host}", 4100),),
        state=state,
        capacity=Capacity(8192, 8192) if state is State.SERVING else Capacity(0, 0),
        holding=replace(HOLDING, model=MODEL, span=span, num_layers=64),
        machine=MachineInfo(name, **{"memory_bytes": 6 * GIB} | machine),
        placement=PlacementInfo(layer_bytes=GIB // 4, end_bytes=GIB // 2),
    )
    return record_from_wire(record_to_wire(sent))


DESK = record("desk", range(40), gpu="RTX 4070", memory_bytes=11 * GIB)
LAPTOP = record("laptop", range(40, 64), host=11)
DOWNLOADING = record("laptop", range(40, 64), State.JOINING, host=11, loaded_bytes=2 * GIB, bytes_to_load=5 * GIB)


class Controls:
    """The controls of the machine `DESK`."""

    def __init__(self, state="serving", detail=f"layers 0:40 of {MODEL}"):
        self.status = {"state": state, "detail": detail, "is_paused": False, "peer_id": DESK.peer}
        self.invitations = 0
        self.last_switch = None

    def switch(self):
        return self.last_switch

    def machine(self):
        return self.status

    def set_paused(self, is_paused):
        self.status = self.status | {"is_paused": is_paused, "state": "draining" if is_paused else "starting", "detail": ""}

    def invitation(self):
        self.invitations += 1
        return {"command": f"dsd up --join {CODE}", "command_with_host": f"dsd up --join {CODE}@192.168.1.10"}


def report(client, monkeypatch, *records):
    """Make an open gateway see `records`, which form its pipeline."""
    measured = {"in_route": True, "round_trip_seconds": 0.001, "frame_seconds": 0.021, "weights": "Q4_K_M"}
    measured["upstream_round_trips"] = {each.peer: 0.001 for each in records}
    peers = listing(replace(PeerView.advertised(each), **measured) for each in records)
    monkeypatch.setattr(client, "survey", AsyncMock(return_value=Survey(peers, None)))


async def until_text(page, selector, text):
    await page.until(f"document.querySelector({selector!r})?.textContent.replaceAll('\\xa0', ' ') === {json.dumps(text)}")


async def is_visible(page, selector):
    return await page.evaluate(f"document.querySelector({selector!r}).checkVisibility()")


async def assert_fits(page, name, *, in_drawer=False):
    """Check that nothing overflows on any screen, and save a screenshot of each. The desktop's size comes last, and stays."""
    for screen, (width, height, scheme) in reversed(SCREENS.items()):
        await page.resize(width, height)
        await page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        if in_drawer and width < 500:
            await page.click("#open-swarm")
        await screenshot(page, f"{name}-{screen}")
        assert await page.evaluate(OVERFLOWING.replace("#swarm", "#swarm, dialog")) == []
        if in_drawer and width < 500:
            await page.click("#swarm .close")


@asynccontextmanager
async def waiting_page(browser, **config):
    """Yield a gateway that has no client yet, and its page."""
    async with served(None, max_new_tokens=4, **config) as gateway, browser.page(gateway.page_url) as page:
        await until_text(page, "#waiting-title", "Looking for the swarm")
        yield gateway.gateway, page
        assert page.complaints == []


# -- names ---------------------------------------------------------------------------------------------------------------


async def test_machines_appear_by_name_with_gpu_and_memory(browser, client, monkeypatch):
    report(client, monkeypatch, DESK, LAPTOP)
    async with served(client, controls=Controls()) as gateway, ready_page(browser, gateway) as page:
        await page.until("document.querySelector('#peers .tag')")
        assert await page.texts("#pipeline .machine-name") == await page.texts("#peers .machine-name") == ["desk", "laptop"]
        facts = ["layers 0:40", "RTX 4070", "11.0 GiB", "layers 40:64", "CPU", "6.0 GiB"]
        assert await plain_texts(page, "#pipeline .facts > span") == facts
        assert await page.texts("#peers .who") == ["deskthis machine", "laptop"]
        assert "192.168.1.11:4100" in await page.texts("#peers .facts span")
        await exchange(page, "Hello", "Hello! How can I help?")
        await assert_fits(page, "names", in_drawer=True)


async def test_a_machine_of_another_protocol_is_named_whether_the_model_needs_it_or_not(browser, client, monkeypatch):
    outdated = record_from_wire(record_to_wire(replace(LAPTOP, protocol=8, release="0.12.0")))
    advice = "laptop runs DSD 0.12.0, which is too old for this machine; upgrade DSD there"
    async with waiting_page(browser) as (gateway, page):
        gateway.wait(what_is_missing([DESK, outdated]))
        await until_text(page, "#waiting-title", "A machine needs an upgrade")
        await until_text(page, "#waiting-text", advice)
    found = Survey([PeerView.advertised(record("desk", range(64)))], None, incompatible=[outdated])
    monkeypatch.setattr(client, "survey", AsyncMock(return_value=found))
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        await until_text(page, "#departed li", advice)


async def test_the_page_advises_the_order_for_a_better_split(browser, client, monkeypatch):
    found = Survey([PeerView.advertised(record("desk", range(64)))], None, better_split="it waits for `dsd rebalance`")
    monkeypatch.setattr(client, "survey", AsyncMock(return_value=found))
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        await until_text(page, "#departed li code", "dsd rebalance")


async def test_the_page_shows_work_the_bottleneck_and_a_missing_replica(browser, client, monkeypatch):
    work = {"sessions": 2, "waiting": 1, "served_requests": 7, "computed_tokens": 4200}
    desk = replace(PeerView.advertised(DESK), lacks_replica=True, **work)
    laptop = replace(PeerView.advertised(LAPTOP), bottleneck="uplink")
    monkeypatch.setattr(client, "survey", AsyncMock(return_value=Survey([desk, laptop], None)))
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        await page.until("document.querySelector('#peers .facts')")
        expected = {"2 sessions", "1 waiting", "served 7 requests, 4,200 tokens", "no replica", "bottleneck (uplink)"}
        assert expected <= set(await plain_texts(page, "#peers .facts > span"))


@pytest.mark.parametrize("is_public", [True, False])
async def test_the_chat_says_that_a_public_swarms_volunteers_can_read_it(browser, client, monkeypatch, is_public):
    peers = [replace(PeerView.advertised(each), name=None, relays=("198.51.100.1:4100",)) for each in (DESK, LAPTOP)]
    monkeypatch.setattr(client, "survey", AsyncMock(return_value=Survey(peers, None)))
    async with served(client, is_public=is_public) as gateway, ready_page(browser, gateway) as page:
        await until_text(page, "#peers .address", f"192.168.1.10:4100 #{DESK.peer[:6]}")
        assert await is_visible(page, "#volunteers") == is_public


async def test_hostile_machine_names_stay_text_and_do_not_overflow(browser, client, monkeypatch):
    markup = "<img src=x onerror='window.ran=1'>"
    names = [markup, "\u202eksed\x1b[2J", "\ufdfd" * 2000, "z" + "\u0301" * 500, "מחשב 1", "d\u0435sk", "desk", "Desk"]
    records = [record(name, range(8 * at, 8 * at + 8), host=at + 1, gpu=name) for at, name in enumerate(names)]
    cleaned = [markup, "ksed[2J", "\ufdfd" * 37 + "...", "z\u0301\u0301", *names[4:]]
    shown = [f"{name} #{each.peer[:6]}" for name, each in zip(cleaned, records, strict=True)]
    report(client, monkeypatch, *records)
    async with waiting_page(browser) as (gateway, page):
        gateway.wait(SwarmWait(Reason.HUB, markup, markup, tuple(records)))
        await until_text(page, "#waiting-text", markup)
        assert await page.texts("#waiting .machine-name") == shown
        await assert_fits(page, "hostile-waiting")
        assert await page.texts("img[onerror]") == []
        gateway.open(client)
        await page.until("document.querySelector('#ready.yes')")
        assert await page.texts("#pipeline .machine-name") == await page.texts("#peers .machine-name") == shown
        await assert_fits(page, "hostile", in_drawer=True)
        assert await page.evaluate("Math.max(...[...document.querySelectorAll('.stage')].map(one => one.offsetHeight))") < 200
        assert await page.texts("img[onerror]") == []
        assert await page.evaluate("window.ran") is None


# -- waiting -------------------------------------------------------------------------------------------------------------


async def test_the_page_shows_each_waiting_state_and_then_chats_without_a_reload(browser, client):
    controls = Controls("waiting", "no machine of this swarm answers on the LAN; trying again")
    async with waiting_page(browser, controls=controls) as (gateway, page):
        await until_text(page, "#waiting .own .facts", controls.status["detail"])
        assert await page.texts("#ready, #waiting-text") == ["waiting", "The chat starts by itself when the swarm is ready."]
        await assert_fits(page, "looking")
        await send(page, "hello")
        assert await page.texts(".turn") == []

        controls.status = Controls().status
        gateway.wait(what_is_missing([DESK]))
        await until_text(page, "#waiting-title", "6.5 GiB of memory is missing")  # 24 layers and the head
        assert await page.texts("#model") == [MODEL]
        assert len(await page.texts("#coverage .never")) == 24
        await until_text(page, "#machine-state", "serving")
        await assert_fits(page, "missing")

        gateway.wait(what_is_missing([DESK, DOWNLOADING]))
        await until_text(page, "#waiting .download", "2.0 of 5.0 GiB")
        assert await page.texts("#waiting-title, #waiting .state") == ["Loading the model", "serving", "loading"]
        assert await page.evaluate("document.querySelector('#waiting [role=progressbar]').ariaValueNow") == "40"
        await assert_fits(page, "loading")

        stalled = replace(DOWNLOADING, machine=replace(DOWNLOADING.machine, problem=Reason.HUB))
        other = replace(record("attic", range(64), State.JOINING, host=12), holding=replace(HOLDING, manifest_hash="cd" * 32))
        gateway.wait(what_is_missing([DESK, stalled, other]))
        await page.until("document.querySelectorAll('#waiting .problem').length === 2")
        assert "quantisation" in (await page.texts("#waiting .refused .problem"))[0]
        assert "model hub" in (await page.texts("#waiting .joining .problem"))[0]
        await assert_fits(page, "problems")

        gateway.open(client)
        await page.until("document.querySelector('#ready.yes')")
        assert (await is_visible(page, "#waiting"), await is_visible(page, "#welcome")) == (False, True)
        await ask(page, "")  # The message that was written during the wait is still in the field.
        assert await page.texts(".user") == ["hello"]
        assert "4\xa0tokens" in await page.texts(".stats span")


async def test_a_stored_conversation_opens_while_the_gateway_waits(browser):
    async with waiting_page(browser) as (_, page):
        saved = VERSION_1.replace('"new_tokens": 2', '"new_tokens": 2, "prompt_tokens": 9')
        await open_stored(page, {"localStorage": {"dsd.conversation.a1": saved}}, "a1")
        await until_text(page, "#waiting-title", "Looking for the swarm")
        assert await page.texts(".user, .content p, .error") == ["hi", "Hello"]
        await assert_fits(page, "stored")


async def test_real_nodes_report_names_progress_and_missing_memory(browser, target, commands, tmp_path, monkeypatch):
    may_finish, real_load = threading.Event(), TorchRuntime.load

    def slow_load(runtime, layers, progress=None):
        if layers.start:
            progress(GIB, 4 * GIB)
            may_finish.wait()
        return real_load(runtime, layers, progress)

    def start(layers, **options):
        config = NodeConfig(str(target), layers, Address("127.0.0.1", 0), memory=GIB, round_seconds=0.1, **options)
        nodes.append(asyncio.create_task(serve(config)))

    async def status(*options):
        return await asyncio.to_thread(commands.run, "dsd-client", "status", "--join", token, *options)

    monkeypatch.setattr(TorchRuntime, "load", slow_load)
    monkeypatch.setattr("dsd_node.node.stop_signal", asyncio.Event)
    monkeypatch.setattr(socket, "gethostname", lambda: "desk.example.org")
    nodes = []
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(cancel_all, nodes)
        cleanup.callback(may_finish.set)
        start("0:2", private=True, data_dir=tmp_path)
        await eventually(lambda: LastSwarm(tmp_path).seeds(()).peers)
        token = LastSwarm(tmp_path).seeds(()).token([]).encode()
        options = "--wait", "--json", "--port", "0", "--drafter", "none", "--max-new-tokens", "4", "--join", token
        listening = json.loads(await asyncio.to_thread(commands.start("dsd-client", "serve", *options).stdout.readline))
        page = await cleanup.enter_async_context(browser.page(listening["url"]))
        await page.until("document.getElementById('waiting-title').textContent.endsWith('of memory is missing')")
        [missing] = await plain_texts(page, "#waiting-title")
        assert await page.texts("#waiting .machine-name") == ["desk"]
        table = (await status()).out
        assert missing in table
        assert "lacks layers 2:4 of 4 add a machine with `dsd-node start --join TOKEN`" in " ".join(table.split())
        assert "desk: CPU, 1.0 GiB" in table

        start("2:4", join=[token], name="\x1b]0;x\x07<b>laptop")
        await until_text(page, "#waiting .download", "1.0 of 4.0 GiB")
        found = json.loads((await status("--json")).out)
        laptop = found["peers"][1]
        assert laptop["name"] == f"]0;x<b>laptop #{laptop['peer_id'][:6]}"
        assert (laptop["loaded_bytes"], laptop["bytes_to_load"], found["missing_memory_bytes"]) == (GIB, 4 * GIB, 0)

        may_finish.set()
        await page.until("document.querySelector('#ready.yes')")
        await ask(page, "hello")
        assert "4\xa0tokens" in await page.texts(".stats span")
        assert await page.texts("#pipeline .machine-name") == ["desk", laptop["name"]]
        assert page.complaints == []


async def test_the_page_names_a_lost_machine_while_its_probe_hangs(browser, client, monkeypatch):
    shape = client.target.shape
    own = {"manifest_hash": shape.manifest_hash, "fingerprint": shape.fingerprint}
    desk, laptop = (replace(each, swarm=b"home", holding=replace(each.holding, **own)) for each in (DESK, LAPTOP))
    controls = Controls()
    controls.status |= {"is_needed": True, "drafter": "fetching Qwen/Qwen3-0.6B-GGUF:Q8_0, 40% of 610 MiB"}
    report(client, monkeypatch, replace(desk, machine=replace(desk.machine, layout="0:40 on RTX 4070 (10.2 GiB)")), laptop)
    async with served(client, controls=controls) as gateway, ready_page(browser, gateway) as page:
        await ask(page, "Hello")
        await page.until("/^Drafts: .* tokens per round; fetching Qwen/.test(document.getElementById('drafts').textContent)")
        assert await is_visible(page, "#pause-warning")
        assert "0:40 on RTX 4070 (10.2 GiB)" in await page.texts("#peers .facts span")
        await assert_fits(page, "drafts", in_drawer=True)

        gone = SwarmListing((desk,), None, (Departure(laptop, time.time()),))
        monkeypatch.setattr(client, "listing", AsyncMock(return_value=gone))
        monkeypatch.setattr(client, "survey", asyncio.Event().wait)
        await until_text(page, "#waiting-title", "A machine is missing")
        [text] = await page.texts("#waiting-text")
        assert (text.startswith("laptop (layers 40:64) stopped answering at "), "`" in text) == (True, False)
        assert await page.texts("#waiting-text code") == ["dsd up"]
        await assert_fits(page, "lost")


# -- controls ------------------------------------------------------------------------------------------------------------


async def test_the_page_pauses_and_resumes_the_machine_and_shows_errors(browser, client, monkeypatch):
    controls = Controls()
    report(client, monkeypatch, DESK, LAPTOP)
    async with served(client, controls=controls) as gateway, ready_page(browser, gateway) as page:
        await until_text(page, "#pause", "Pause")
        await page.click("#pause")
        await until_text(page, "#pause", "Resume")
        assert (controls.status["is_paused"], await page.texts("#machine-state")) == (True, ["draining"])

        controls.status = controls.status | {"state": "paused"}
        gone = replace(PeerView.advertised(DESK), state="suspected", problem="it went away")
        seed = PeerView("127.0.0.1:4100", "unreachable", problem="nothing answers")
        client.survey.return_value = Survey([gone, PeerView.advertised(LAPTOP), seed], NoPeers("a gap"), {}, 11 * GIB)
        await until_text(page, "#waiting-title", "This machine is paused")
        await until_text(page, "#waiting .state", "paused")
        assert await page.texts("#waiting :is(.who, .problem)") == ["deskthis machine", "laptop"]
        await assert_fits(page, "paused")

        await page.click("#waiting-resume")
        await until_text(page, "#pause", "Pause")
        assert (controls.status["is_paused"], await is_visible(page, "#waiting-resume")) == (False, False)
        assert await page.texts("#waiting-title, #waiting .state") == ["This machine is starting", "starting", "serving"]
        assert page.complaints == []

        def fail(is_paused):
            raise TimedOut("the launcher does not answer")

        controls.set_paused = fail
        await page.click("#pause")
        await until_text(page, "#machine-error", "the launcher does not answer")
        assert await page.texts("#pause") == ["Pause"]


async def test_a_double_click_pauses_once_and_the_page_says_that_another_machine_takes_over(browser, client, monkeypatch):
    controls, wishes = Controls(), []

    def set_paused(is_paused):
        wishes.append(is_paused)
        controls.status = controls.status | {"is_paused": is_paused, "state": "draining", "detail": HANDING_OVER}

    controls.set_paused = set_paused
    report(client, monkeypatch, DESK, LAPTOP)
    async with served(client, controls=controls) as gateway, ready_page(browser, gateway) as page:
        await until_text(page, "#pause", "Pause")
        await page.click("#pause", times=2)
        await until_text(page, "#pause", "Resume")
        for name in "pause", "pause-now":  # A slower second click comes after the buttons have changed.
            await page.evaluate(f"document.getElementById('{name}').dispatchEvent(new MouseEvent('click', {{detail: 2}}))")
        await page.evaluate("window.confirm = () => false")
        await page.click("#pause-now")
        taking_over = replace(PeerView.advertised(LAPTOP), next_layers=(0, 64))
        client.survey.return_value = Survey([taking_over], NoPeers("a gap"), {}, 0)
        await until_text(page, "#waiting-text", "The other machines are taking over its layers.")
        assert wishes == [True]
        await page.evaluate("window.confirm = () => true")
        await page.click("#pause-now")
        await eventually(lambda: wishes == [True, True])


async def test_a_paused_machine_says_why_and_claims_no_successor_when_it_is_alone(browser, client, monkeypatch):
    controls = Controls("paused", "its memory is free")
    controls.status |= {"is_paused": True}
    monkeypatch.setattr(client, "survey", AsyncMock(return_value=Survey([], NoPeers("a gap"), {}, 0)))
    async with served(client, controls=controls) as gateway, browser.page(gateway.page_url) as page:
        alone = "The swarm cannot serve the model without it. Resume it, or add another machine."
        await until_text(page, "#waiting-text", alone)
        for pause, detail in ("hours", "outside this machine's --hours; it serves from 22:00"), ("battery", "on battery"):
            controls.status = controls.status | {"is_paused": False, "state": "waiting", "pause": pause, "detail": detail}
            await until_text(page, "#waiting-text", f"{detail}.")
            assert await page.texts("#waiting-title") == ["This machine is paused"]
            assert await is_visible(page, "#waiting-resume") == (pause == "battery")
        controls.invitation = {"command": "dsd up --join example.org", "command_with_host": None, "is_public": True}.copy
        await page.click("#waiting-add")
        await until_text(page, "#invitation .hint", "This swarm is public: anyone can join it, and read what you write.")


async def test_a_long_label_of_a_link_stays_between_its_cards(browser, client, monkeypatch):
    report(client, monkeypatch, DESK, LAPTOP)
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        await page.resize(1280, 800)
        gap = """(() => {
            const hop = document.querySelectorAll('.hop')[1], label = hop.firstChild;
            label.textContent = 'hidden states (Ethernet, 2.5 Gbit/s, and more)';
            return hop.nextSibling.getBoundingClientRect().top - label.getBoundingClientRect().bottom;
        })()"""
        assert await page.evaluate(gap) >= 4


async def test_pairing_names_a_taken_port_instead_of_showing_a_code_and_offers_another(browser, client):
    def refuse():
        raise AddressInUse("another program uses port 4280", "lock them out (`dsd pair --forget`), and pair again")

    controls = Controls()
    controls.pair = refuse
    offered = {"link": "http://192.168.1.10:4281/#key=k", "other_links": [], "qr_code": ["1"]}
    controls.unpair = lambda: setattr(controls, "pair", offered.copy)
    async with served(client, controls=controls) as gateway, ready_page(browser, gateway) as page:
        await page.resize(1366, 850)
        await page.until("!document.getElementById('pair-phone').hidden")
        await page.click("#pair-phone")
        await until_text(page, "#pairing .error", "Another program uses port 4280.")
        assert await page.texts("#qr-code") == []
        await assert_fits(page, "pair-taken")
        await page.click("#pairing > button")
        await until_text(page, "#pairing code", offered["link"])


async def test_add_a_machine_fetches_the_code_on_request_and_keeps_it_nowhere(browser):
    controls = Controls()
    async with waiting_page(browser, controls=controls) as (_, page):
        permissions = ["clipboardReadWrite", "clipboardSanitizedWrite"]
        await browser.call("Browser.grantPermissions", permissions=permissions, browserContextId=page.context)
        await page.call("Emulation.setFocusEmulationEnabled", enabled=True)
        await until_text(page, "#waiting .own .state", "serving")  # Its row moves the button.
        assert controls.invitations == 0
        await page.click("#waiting-add")
        await page.until("document.getElementById('invite').open")
        assert await page.texts(".command code") == list(controls.invitation().values())
        await assert_fits(page, "invite")
        await page.click(".command .copy")
        await until_text(page, ".command:last-of-type .copy", "Copied")
        assert await page.evaluate("navigator.clipboard.readText()") == f"dsd up --join {CODE}@192.168.1.10"
        await page.click("#invite .primary")
        await page.until(f"!(document.body.textContent + JSON.stringify([localStorage, sessionStorage])).includes({CODE!r})")


async def test_a_members_page_leaves_invitations_to_the_founder(browser, client):
    controls = Controls()
    async with served(client, controls=controls) as gateway, ready_page(browser, gateway) as page:
        await until_text(page, "#pause", "Pause")
        assert not await is_visible(page, "#open-members")
        for field, text in ({"needs_invitation": True}, "Ask the founder"), ({"invited_as": "east"}, "the machines of east"):
            controls.invitation = ({"command": "dsd", "command_with_host": None} | field).copy
            await page.click("#add-machine")
            await page.until(f"document.getElementById('invitation').textContent.includes({text!r})")
            await page.click("#invite .primary")


async def test_without_controls_the_page_offers_the_node_command(browser, client):
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        assert not await is_visible(page, "#this-machine")
        await page.click("#add-machine")
        await page.until("document.getElementById('invite').open")
        assert await page.texts(".command code") == ["dsd-node start --listen 0.0.0.0:4100 --join TOKEN"]
        await assert_fits(page, "invite-plain")
        assert page.complaints == []


async def test_a_page_without_the_owners_key_chats_and_says_how_to_get_the_controls(browser, client):
    async with served(client, controls=Controls(), max_new_tokens=4) as gateway, browser.page(gateway.url) as page:
        await page.until("document.querySelector('#ready.yes') && !document.getElementById('no-controls').hidden")
        await ask(page, "Hello")
        assert (await page.texts(".turn .error"), await is_visible(page, "#this-machine")) == ([], False)
        await page.click("#add-machine")
        await page.until("document.querySelector('#invite .error')?.textContent.includes('run dsd up there')")
        await assert_fits(page, "invite-refused")
        await page.evaluate(f"location.href = {gateway.page_url!r}")
        await page.until("!document.getElementById('this-machine').hidden && document.getElementById('no-controls').hidden")


async def test_the_controls_return_when_another_tab_has_stored_the_key_that_replaces_a_refused_one(browser, client):
    keys = [OWNER_KEY]
    async with served(client, controls=Controls(), owner_key=lambda: keys[-1]) as gateway, ready_page(browser, gateway) as page:
        await page.call("Emulation.setFocusEmulationEnabled", enabled=True)
        await page.until("!document.getElementById('this-machine').hidden")
        keys.append(OWNER_KEY[::-1])
        await page.until("!document.getElementById('no-controls').hidden")
        await page.evaluate(f"import('./page/storage.js').then(({{ saveOwnerKey }}) => saveOwnerKey({keys[-1]!r}))")
        await page.until("!document.getElementById('this-machine').hidden && document.getElementById('no-controls').hidden")


LISTING_DURING_A_REPLACEMENT = """(async (newKey) => {
    const [{ replaceOwnerKey }, { listChats }] = await Promise.all([import('./page/owner_key.js'), import('./page/chats.js')]);
    replaceOwnerKey(new Promise((resolve) => setTimeout(resolve, 200, { owner_key: newKey })));
    return (await listChats('', AbortSignal.timeout(30000))).is_owner;
})"""


async def test_a_request_during_the_replacement_of_the_owners_key_is_still_the_owners(browser, client):
    keys = [OWNER_KEY]
    async with served(client, controls=Controls(), owner_key=lambda: keys[-1]) as gateway, ready_page(browser, gateway) as page:
        keys.append(OWNER_KEY[::-1])
        assert await page.evaluate(f"{LISTING_DURING_A_REPLACEMENT}({keys[-1]!r})") is True

"""The web page's model picker in Chromium."""

import threading
from dataclasses import replace

import pytest

from dsd_client.gateway.models.served_model import ServedModel
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.errors import UsageError
from dsd_core.membership.orders import Order, OrderedModel, SwitchInfo
from tests.client.gateway.browser import SECONDS
from tests.client.gateway.chat_page import ask, browser, completions, exchange, last_request, ready_page, script_answers
from tests.client.gateway.conftest import client, served
from tests.faults.test_page import plain_texts
from tests.faults.test_page_machines import (
    DESK,
    GIB,
    LAPTOP,
    MODEL,
    SCREENS,
    Controls,
    assert_fits,
    is_visible,
    report,
    until_text,
    waiting_page,
)

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client"]

MARKUP = "<img src=x onerror=alert(1)>" + "w" * 80
CHOICES = [
    ("smollm2", "HuggingFaceTB/SmolLM2-135M-Instruct", "swarm", GIB // 4, True),
    (r"C:\Users\me\.ollama\models\blobs\sha256-1", "qwen3:8b", "Ollama", 5 * GIB, True),
    ("qwen3-235b", "Qwen/Qwen3-235B-A22B-GGUF:Q4_K_M", "catalogue", 132 * GIB, False),
    (MARKUP, MARKUP, "hub cache", None, None),
]


class Founder(Controls):
    refusal = None

    def cancel_switch(self):
        self.last_switch |= {"state": "cancelled", "detail": ""}

    def models(self, records):
        names = "name", "title", "source", "size_bytes", "fits"
        choices = [dict(zip(names, row, strict=True), is_current=row is CHOICES[0]) for row in CHOICES]
        return {"choices": choices, "refusal": self.refusal}

    def plan(self, model, records):
        if model == MARKUP:
            raise UsageError("its header is damaged")
        rows = {"split": [f"{MARKUP}: 0:20 on cuda", "laptop: 20:36 on cuda"], "estimate": ["about 31 tokens/s"]}
        return {"model": model, "fits": True, "spills": True, "rows": rows}

    def use(self, model):
        if model == "typo":
            raise UsageError("there is no model typo")
        self.last_switch = {"model": model, "state": "checking", "detail": "", "loaded_bytes": 0, "total_bytes": 0}
        return self.last_switch


async def agree(page, answer=True):
    """Answer the page's questions from now on, and collect them in `questions`."""
    await page.evaluate(f"window.questions = []; window.confirm = (text) => questions.push(text) && {str(answer).lower()}")


async def click_switch(page):
    await page.until("!document.getElementById('use').disabled")
    await page.click("#use")


async def open_picker(page):
    await page.until("!document.getElementById('open-models').disabled")
    await page.click("#open-models")
    await page.until("document.querySelector('#choices li')")


async def test_the_picker_switches_the_swarm_and_shows_progress_and_refusals(browser, client, monkeypatch):
    report(client, monkeypatch, DESK, LAPTOP)
    founder = Founder()
    async with served(client, controls=founder) as gateway, ready_page(browser, gateway) as page:
        await open_picker(page)
        assert await page.texts("#choices bdi") == [row[1] for row in CHOICES]
        facts = ["swarm", "256 MiB", "fits", "Ollama", "5.0 GiB", "fits", "catalogue", "132.0 GiB", "too large for the swarm"]
        assert await plain_texts(page, "#choices .facts > span") == [*facts, "hub cache"]
        await page.click("#wanted")
        await page.type("typo")
        assert await page.texts("#choices li") == []
        await page.press_enter()
        await agree(page)
        await click_switch(page)
        await until_text(page, "#switch-refusal", "there is no model typo")

        await page.evaluate("document.getElementById('wanted').select()")
        await page.type("8B")
        await page.click("#choices button")
        assert founder.last_switch is None
        await click_switch(page)
        await until_text(page, "#switch-status b", f"Checking {CHOICES[1][0]}")
        founder.last_switch |= {"model": "qwen3:8b", "state": "downloading", "loaded_bytes": 2 * GIB, "total_bytes": 5 * GIB}
        await until_text(page, "#switch-status .download > span", "2.0 of 5.0 GiB")
        await assert_fits(page, "picker")

        await page.click("#close-models")
        await page.reload()
        await until_text(page, "#switching .download > span", "2.0 of 5.0 GiB")
        await assert_fits(page, "switching")
        founder.last_switch |= {"state": "failed", "detail": "the disk of laptop is full"}
        await until_text(page, "#switching .problem", "the disk of laptop is full")
        await open_picker(page)
        assert await page.texts("#switch-status .error") == ["the disk of laptop is full"]
        await page.click("#close-models")
        await page.until("!document.getElementById('switching').checkVisibility()")
        founder.last_switch |= {"state": "loading"}
        await page.until("document.getElementById('switching').checkVisibility()")
        founder.last_switch |= {"state": "failed", "detail": "on laptop: raise --memory"}
        await until_text(page, "#switching .problem", "on laptop: raise --memory (an option of dsd up on that machine)")


async def test_a_switch_that_has_failed_unseen_is_shown_until_it_is_dismissed(browser, client):
    founder = Founder()
    failed = {"id": "1", "model": "big", "state": "failed", "detail": "no room", "loaded_bytes": 0, "total_bytes": 0}
    founder.last_switch = failed
    async with served(client, controls=founder) as gateway, ready_page(browser, gateway) as page:
        await until_text(page, "#switching .problem", "no room")
        await assert_fits(page, "failed")
        await page.click("#switching .dismiss")
        await page.reload()
        await open_picker(page)
        assert await page.texts("#switching .problem, #switch-status .error") == []
        founder.last_switch = failed | {"id": "2"}
        await until_text(page, "#switch-status .error", "no room")
        founder.plan = lambda model, records: {"model": model, "fits": False, "spills": False, "rows": {"fit": ["no"]}}
        await page.click("#choices li:nth-child(3) button")
        await until_text(page, "#plan dd", "no")
        assert (await page.texts("#switch-status .error"), await page.evaluate("use.disabled")) == ([], True)


async def test_a_pause_during_a_switch_asks_first(browser, client):
    founder = Founder()
    founder.use("big")
    async with served(client, controls=founder) as gateway, ready_page(browser, gateway) as page:
        await page.until("document.querySelector('#switching .cancel')")
        await agree(page, False)
        await page.click("#pause")
        [question] = await page.evaluate("questions")
        assert ("cancels the switch" in question, founder.status["is_paused"]) == (True, False)


async def test_enter_only_plans_and_a_switch_asks_first_and_can_be_cancelled(browser, client, monkeypatch):
    report(client, monkeypatch, DESK, LAPTOP)
    founder = Founder()
    async with served(client, controls=founder) as gateway, ready_page(browser, gateway) as page:
        await open_picker(page)
        await page.click("#wanted")
        await page.type("235")
        assert await page.evaluate("document.getElementById('use').disabled")
        await agree(page, False)
        await page.press_enter()
        await until_text(page, "#plan dd:last-child", "about 31 tokens/s")
        await page.press_enter()
        await click_switch(page)
        question = "Switch the swarm to qwen3-235b? This changes the model for everyone who uses it."
        assert (await page.evaluate("questions"), founder.last_switch) == ([question], None)

        await agree(page)
        await click_switch(page)
        await until_text(page, "#switch-status b", "Checking qwen3-235b")
        founder.last_switch |= {"state": "loading"}
        await until_text(page, "#switch-status b", "Loading qwen3-235b")
        assert await page.texts(".cancel") == []
        founder.last_switch |= {"state": "downloading", "loaded_bytes": 2 * GIB, "total_bytes": 5 * GIB}
        await until_text(page, "#switching .cancel", "Cancel")
        await assert_fits(page, "cancel")
        await page.click("#switch-status .cancel")
        await until_text(page, "#switch-status", "The switch to qwen3-235b was cancelled.")
        assert (await page.texts("#switching *"), page.complaints) == ([], [])


async def test_a_member_sees_the_progress_of_the_founders_switch(browser, client):
    proposed = OrderedModel("next", "cd" * 32)
    records = [replace(each, switch=SwitchInfo(7, loaded_bytes=GIB, bytes_to_load=2 * GIB)) for each in (DESK, LAPTOP)]
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        gateway.gateway.router.listing = SwarmListing(tuple(records), Order(DESK.peer, b"", 7, proposed, proposed))
        await until_text(page, "#switching .download > span", "2.0 of 4.0 GiB")
        assert await page.texts(".cancel") == []


async def test_the_picker_opens_without_its_old_list_or_errors_and_names_the_real_cause(browser, client):
    founder, may_list = SlowPlanning(), threading.Event()
    async with served(client, controls=founder) as gateway, ready_page(browser, gateway) as page:
        await open_picker(page)
        await page.evaluate("{ const real = AbortSignal.timeout; AbortSignal.timeout = (ms) => real(ms > 3e5 ? 50 : ms) }")
        await page.click("#choices li:nth-child(2) button")
        await page.until("document.getElementById('plan-note').textContent.includes('has not answered in time')")
        founder.may_answer.set()
        await page.evaluate("wanted.value = 'x'.repeat(5000); use.disabled = false")
        await agree(page)
        await page.click("#use")
        await page.until("document.getElementById('switch-refusal').textContent")
        assert (await page.texts("#switch-refusal"))[0].startswith("the model's name should have at most 4096 characters")
        await page.click("#close-models")

        listed = founder.models
        founder.models = lambda records: may_list.wait(SECONDS) and listed(records)
        await page.click("#open-models")
        assert await page.texts("#choices li, #switch-refusal, #plan-note") == ["", ""]
        assert await is_visible(page, "#listing")
        may_list.set()
        await page.until("document.querySelector('#choices li') && document.getElementById('listing').hidden")


class Planning(Founder):
    def models(self, records):
        found = super().models(records)
        for choice, plan in zip(found["choices"], ["", "0:36 on desk; nothing spills", "", ""], strict=True):
            choice |= {"plan": plan, "spills": False}
        return found


async def test_the_picker_shows_the_plan_of_the_picked_model(browser, client, monkeypatch):
    report(client, monkeypatch, DESK, LAPTOP)
    async with served(client, controls=Planning()) as gateway, ready_page(browser, gateway) as page:
        await open_picker(page)
        assert await page.texts("#choices .summary") == ["0:36 on desk; nothing spills"]
        assert await page.texts("#choices .problem") == ["too large for the swarm (rough)"]
        await page.click("#choices li:nth-child(3) button")
        await until_text(page, "#plan dd:last-child", "about 31 tokens/s")
        assert await page.texts("#plan dt") == ["split", "estimate"]
        assert (await page.texts("#plan dd div"))[0] == f"{MARKUP}: 0:20 on cuda"
        assert await page.texts("#choices li:nth-child(3) .fits") == ["fits, spills into RAM"]
        await assert_fits(page, "plan")
        await page.click("#choices li:nth-child(4) button")
        await until_text(page, "#plan-note", "No plan: its header is damaged")
        assert await page.texts("#plan dt") == []


class SlowPlanning(Founder):
    def __init__(self):
        super().__init__()
        self.may_answer = threading.Event()

    def models(self, records):
        """Return a list as long as a real one."""
        found = super().models(records)
        found["choices"] += [found["choices"][2] | {"name": f"model-{number}"} for number in range(20)]
        return found

    def plan(self, model, records):
        assert self.may_answer.wait(SECONDS)
        return super().plan(model, records)


async def box_of(page, selector):
    return await page.evaluate(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")


@pytest.mark.parametrize("screen", SCREENS)
async def test_a_late_plan_is_in_view_and_does_not_move_the_switch_button(browser, client, monkeypatch, screen):
    report(client, monkeypatch, DESK, LAPTOP)
    founder = SlowPlanning()
    width, height, _ = SCREENS[screen]
    async with served(client, controls=founder) as gateway, ready_page(browser, gateway) as page:
        await page.resize(width, height)
        await open_picker(page)
        await page.click("#choices li:nth-child(2) button")
        await until_text(page, "#plan-note", "Planning…")
        button = await box_of(page, "#use")
        founder.may_answer.set()
        await until_text(page, "#plan dd:last-child", "about 31 tokens/s")
        assert await box_of(page, "#use") == button
        dialog, plan = await box_of(page, "#models"), await box_of(page, "#plan")
        assert dialog["top"] < plan["top"] < plan["bottom"] < button["top"] < button["bottom"] < dialog["bottom"]


async def test_a_machine_other_than_the_founder_explains_why_it_cannot_switch(browser, client):
    member = Founder()
    member.refusal = "only the machine that founded the swarm can switch it"
    async with served(client, controls=member) as gateway, ready_page(browser, gateway) as page:
        await open_picker(page)
        assert await page.texts("#switch-refusal") == [member.refusal]
        assert await page.evaluate("document.getElementById('use').matches(':disabled')")
        assert page.complaints == []


async def test_without_controls_the_picker_only_chooses_among_the_served_models(browser, client):
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        assert await page.evaluate("document.getElementById('open-models').disabled")
        router = gateway.gateway.router
        router.listing = SwarmListing((DESK, LAPTOP))
        router.pool.add(other := ServedModel(Renamed(client), MODEL))
        await page.until("!document.getElementById('open-models').disabled")
        await page.click("#open-models")
        assert await page.texts("#served-list bdi") == [gateway.model, MODEL]
        assert not await is_visible(page, "#switch")
        await assert_fits(page, "served")
        await page.click("#served-list button")
        await page.reload()
        await until_text(page, "#model", MODEL)
        await exchange(page, "Hello", "Hi")
        assert (await last_request(page))["model"] == MODEL

        router.listing, other.is_retired = SwarmListing(), True
        await until_text(page, "#model", gateway.model)
        await exchange(page, "Again", "Hi")
        assert "model" not in await last_request(page)
        assert page.complaints == []


async def test_the_page_shows_a_second_model_and_why_it_is_down(browser, client):
    first = replace(DESK, swarm=b"private", machine=replace(DESK.machine, second_model=MARKUP[:100]))
    holding = replace(LAPTOP.holding, model=MARKUP[:100], manifest_hash="5e" * 32, span=range(LAPTOP.holding.num_layers))
    second = replace(LAPTOP, swarm=b"private", holding=holding, machine=replace(DESK.machine, voucher=bytes(96)))
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        gateway.gateway.router.listing = SwarmListing((first, second))
        await until_text(page, "#also .state", "serving")
        assert await page.texts("#also .machine-name") == [MARKUP[:100]]
        await assert_fits(page, "second-model", in_drawer=True)
        await page.click("#open-models")
        assert await page.texts("#served-list .tag") == ["default", "second model"]
        await page.click("#close-models")
        gateway.gateway.router.listing = SwarmListing((first,))
        await until_text(page, "#also .state", "not ready")
        assert "has not loaded it" in (await page.texts("#also .problem"))[0]
        assert page.complaints == []


class Renamed:
    """A client that passes for one of the model that `DESK` holds."""

    def __init__(self, client):
        self._client = client
        shape = replace(client.target.shape, manifest_hash=DESK.holding.manifest_hash, fingerprint="")
        self.target = replace(client.target, name=MODEL, shape=shape)

    def __getattr__(self, name):
        return getattr(self._client, name)


async def test_a_message_to_a_stored_model_asks_before_it_switches_the_swarm(browser, client, monkeypatch):
    async with served(client) as gateway:
        monkeypatch.setattr(gateway.gateway.picker, "last_stored", lambda: {"earlier": None})
        async with ready_page(browser, gateway) as page:
            await page.click("#open-models")
            assert await page.texts("#served-list .tag") == ["default", "stored"]
            await page.click("#served-list li:last-child button")
            await until_text(page, "#model", "earlier")
            await until_text(page, "#ready", "not loaded")
            script = await script_answers(page)
            await agree(page, False)
            await ask(page, "Hello")
            assert (script.completions, await page.evaluate("[questions.length, message.value]")) == ([], [1, "Hello"])
            await agree(page)
            await exchange(page, "", "Hi")
            assert (await last_request(page))["model"] == "earlier"
            await agree(page, False)
            await page.click(".regenerate")
            assert (len(await completions(page)), await page.evaluate("questions.length")) == (1, 1)


async def test_the_model_menu_says_as_text_who_has_switched(browser, client, monkeypatch):
    async with served(client) as gateway:
        monkeypatch.setattr(gateway.gateway.picker, "last_stored", lambda: {"earlier": None})
        async with ready_page(browser, gateway) as page:
            await page.click("#open-models")
            assert await page.evaluate("document.querySelector('#switched-by').hidden")
            order = Order("founder", b"", 1, OrderedModel(MODEL, "ab" * 32), switched_by="<b>curl</b> on laptop")
            gateway.gateway.router.listing = SwarmListing((), order)
            await until_text(page, "#switched-by", "The last switch was asked for by <b>curl</b> on laptop.")


async def test_the_first_download_and_the_drafters_can_be_cancelled(browser):
    controls = Controls("loading", "layers 0:40, 10% of 10.0 GiB")
    controls.cancel_drafter = lambda: controls.status.update(drafter="its download was cancelled")
    async with waiting_page(browser, controls=controls) as (_, page):
        await page.until("document.querySelector('#waiting .stop-download').checkVisibility()")
        await assert_fits(page, "first-download")
        await page.click("#waiting .stop-download")
        await until_text(page, "#waiting-title", "This machine is paused")
        assert [await is_visible(page, each) for each in ("#waiting .stop-download", "#swarm .stop-download")] == [False, False]
        controls.status["drafter"] = "fetching small.gguf, 40% of 610 MiB"
        await page.until("document.querySelector('#swarm .stop-download').checkVisibility()")
        await page.click("#swarm .stop-download")
        await page.until("document.querySelector('#swarm .stop-download').hidden")

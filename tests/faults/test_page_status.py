"""The status page in Chromium."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from dsd_client.gateway.web import status_page
from dsd_core.errors import NoPeers
from dsd_core.membership.record import State
from dsd_core.release import RELEASE
from tests.client.gateway.chat_page import browser, screenshot
from tests.client.gateway.test_status_page import REPOSITORY, SERVER, machine, page_of, show, show_with_drafters
from tests.faults.test_page_machines import SCREENS, until_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser"]

COMMANDS = ["dsd-node start --join server.example.org:4100", "dsd-client chat --join server.example.org:4100"]
JOINING = "#join-command code, #chat-command code"
INSTALLING = (
    "[...document.querySelectorAll('[id^=install-] code')].filter((e) => e.checkVisibility()).map((e) => e.textContent)"
)


async def assert_fits(page, name):
    for screen, (width, height, scheme) in SCREENS.items():
        await page.resize(width, height)
        await page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        await screenshot(page, f"{name}-{screen}")
        assert await page.evaluate("document.documentElement.scrollWidth") <= width


async def test_a_visitor_sees_what_is_missing_and_how_to_join_and_then_the_swarm_complete(browser):
    records = machine("attic", 0, 28, gpu="RTX 4070"), machine("", 28, 44, state=State.JOINING)
    async with page_of(*records, find_repository=lambda: REPOSITORY) as (gateway, url), browser.page(url) as page:
        lack = "No machine holds layers 44:64. One more machine with 5.5 GiB would complete the model."
        await until_text(page, "#lack", lack)
        assert await page.texts("#ready, #status-model, #load-cache") == ["not ready", "Qwen/Qwen3-32B-GGUF:Q4_K_M", "25%"]
        assert (await page.texts(JOINING), await page.texts(".machine-name")) == (COMMANDS[:1], ["attic", "a volunteer"])
        assert await page.texts("#peers .tag") == [f"#{each.peer[:6]}" for each in records]
        assert await page.evaluate("document.getElementById('chat-offer').hidden")
        await until_text(page, "#peers .facts:last-child", "served 12 hours, 12 requests, 1,333 tokens, 20 MiB sent")
        await until_text(page, "#repository[href^=https]", REPOSITORY.url)
        assert (await page.texts("#release"), (await page.evaluate(INSTALLING))[-1]) == (
            [RELEASE],
            f"sh dsd-{RELEASE}/install.sh",
        )
        await page.click("#for-windows")
        assert (await page.evaluate(INSTALLING))[-1].endswith(f"-File dsd-{RELEASE}/install.ps1")
        await assert_fits(page, "status-missing")
        show(gateway, records[0], machine("cellar", 28, 64))
        await until_text(page, "#coverage-text", "All 64 layers are served.")
        assert await page.texts("#ready.yes") == ["ready"]
        assert await page.texts(JOINING) == COMMANDS
        assert await page.evaluate("document.getElementById('lack').hidden")
        show_with_drafters(gateway, (records[0], machine("cellar", 28, 64)), [machine("shed", 0, 28, "Qwen/Qwen3-0.6B")])
        await until_text(page, ".drafter .draft-model", "Qwen/Qwen3-0.6B")
        await page.resize(1000, 1400)
        await screenshot(page, "status-drafter")
        show(gateway)
        await until_text(page, "#status-model", "This swarm is offline")
        assert await page.evaluate("document.getElementById('joining').hidden")
        await screenshot(page, "status-offline")
        assert page.complaints == []


async def test_a_visitor_is_told_that_nobody_can_join_and_sees_small_totals_in_kib(browser, monkeypatch):
    monkeypatch.setattr(status_page, "peer_id_at", AsyncMock(side_effect=NoPeers("nothing answers")))
    record = machine("", 0, 64)
    record = replace(record, machine=replace(record.machine, sent_bytes=11 << 10))
    async with page_of(record, entries=[SERVER]) as (_, url), browser.page(url) as page:
        await until_text(page, "#ready", "closed to newcomers")
        assert await page.evaluate("['entry-down', 'joining'].map((id) => document.getElementById(id).hidden)") == [False, True]
        await until_text(page, "#peers .facts:last-child", "served 12 hours, 12 requests, 1,333 tokens, 11 KiB sent")
        await assert_fits(page, "status-closed")


async def test_a_peers_name_and_model_stay_text_and_out_of_the_command(browser):
    text = "<img src=x onerror=alert(1)></script>$(reboot); `id` " + "W" * 40
    async with page_of(machine(text, 0, 64, model=text, gpu=text)) as (_, url), browser.page(url) as page:
        await page.until("document.querySelector('#peers li')")
        assert await page.texts("#status-model, .machine-name, .gpu") == [text] * 3
        assert (await page.texts(JOINING), await page.evaluate(INSTALLING)) == (COMMANDS, ["sh install.sh"])
        assert await page.evaluate("document.images.length") == 1  # the icon
        await assert_fits(page, "status-odd-names")
        assert page.complaints == []

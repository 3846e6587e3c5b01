"""Two PCs go from empty data directories to a chat in Chromium, with one command each."""

import asyncio
import signal
from contextlib import asynccontextmanager

import pytest

from tests.client.gateway import browser
from tests.client.gateway.chat_page import ask, screenshot
from tests.faults.home.machines import MODEL, lan  # noqa: F401
from tests.faults.nat.programs import SECONDS

# ruff: noqa: F811

CHROMIUM = browser.CHROMIUM
pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")

CAN_CHAT = "document.querySelector('#ready.yes') && !document.getElementById('send').disabled"


@asynccontextmanager
async def opened_page(machine, monkeypatch):
    """Run Chromium on the machine, at the address that `dsd up` has passed to its browser."""
    inside = machine.script("chromium", f'exec ip netns exec {machine.host.namespace} {CHROMIUM} "$@"')
    monkeypatch.setattr(browser, "CHROMIUM", str(inside))
    url = machine.opened_pages[-1]
    async with browser.Browser(machine.directory / "profile") as chromium, chromium.page(url) as page:
        yield page


async def chat(page, *names):
    """Wait until the page lists these machines and can chat, and get an answer."""
    await page.until(CAN_CHAT, SECONDS)
    for name in names:
        await page.until(f"[...document.querySelectorAll('.machine-name')].some(one => one.textContent === {name!r})")
    await ask(page, "Mia has 3 shells and finds 4 more. How many shells does she have?")
    assert "3 + 4 = 7" in (await page.texts(".assistant .content"))[-1]
    assert not any(await page.texts(".assistant .error"))


async def press(page, label):
    """Click the visible button with this label."""
    button = f"[...document.querySelectorAll('button')].find(one => one.textContent.trim() === {label!r} && one.offsetParent)"
    await page.until(button)
    await page.evaluate(f"document.querySelector('[data-press]')?.removeAttribute('data-press'); {button}.dataset.press = ''")
    await page.click("[data-press]")


async def screenshots(page, name):
    await screenshot(page, f"home-{name}-desktop")
    await page.resize(390, 844, 2)
    assert await page.evaluate("document.documentElement.scrollWidth") <= 390
    await screenshot(page, f"home-{name}-phone")
    await page.resize(1280, 800)


async def test_two_commands_give_a_chat_that_survives_a_power_cut_and_new_addresses(lan, monkeypatch):
    desktop, laptop = lan.machine("desktop"), lan.machine("laptop")
    first = desktop.up(MODEL)
    async with opened_page(desktop, monkeypatch) as page:
        await asyncio.to_thread(first.wait_for, "^serving: ")
        await page.until("document.querySelector('.machine-name') && document.getElementById('waiting')?.offsetParent")
        await screenshots(page, "waiting")
        await press(page, "Add a machine")
        await page.until(f"document.body.innerText.includes('dsd up --join {first.code}')")
        await screenshots(page, "add-a-machine")
        await page.reload()

        second = laptop.up(*first.invitations[0])
        await chat(page, "desktop", "laptop")
        await screenshots(page, "chat")
    assert second.code == first.code
    assert_code_is_secret(first.code, [desktop, laptop], [first, second])

    first.kill()
    second.kill()
    desktop.move_to("192.168.1.77")
    laptop.move_to("192.168.1.78")
    resumed = [laptop.up(), desktop.up()]
    assert [up.code for up in resumed] == [first.code] * 2
    resumed[0].wait_for("^page: ")
    async with opened_page(laptop, monkeypatch) as page:
        await chat(page, "desktop", "laptop")


async def test_the_second_machine_may_start_first_and_is_paused_from_its_page(lan, monkeypatch):
    desktop, laptop = lan.machine("desktop"), lan.machine("laptop")
    interrupted = desktop.up(MODEL)  # only for the code
    invitation = interrupted.invitations[0]
    interrupted.process.send_signal(signal.SIGINT)
    assert interrupted.process.wait(SECONDS) == 130

    early = laptop.up(*invitation)
    async with opened_page(laptop, monkeypatch) as page:
        await asyncio.to_thread(early.wait_for, "^waiting: ")
        await page.until("document.getElementById('waiting')?.offsetParent")
        await screenshots(page, "nobody-yet")
        assert "serving" not in early.output

        desktop.up(MODEL)
        await chat(page, "desktop", "laptop")

        await press(page, "Pause")
        await asyncio.to_thread(early.wait_for, "^paused: ")
        await page.until("document.querySelector('#ready:not(.yes)')")
        await screenshots(page, "paused")
        await press(page, "Resume")
        await chat(page, "desktop", "laptop")


def assert_code_is_secret(code, machines, ups):
    """The code is in no child's command line, and in no file but the setups. Neither is a token, which holds the secret too."""
    commands = [" ".join(child.cmdline()) for up in ups for child in up.descendants]
    assert len(commands) >= 2 * len(ups)
    logs = [(machine.home / name).read_text() for machine in machines for name in ("dsd.log", "state.json")]
    assert not [text for text in commands + logs if code in text or code.replace("-", "") in text or "dsd1" in text]
    for machine in machines:
        holders = [file for file in machine.home.rglob("*") if file.is_file() and code.encode() in file.read_bytes()]
        places = sorted((file.relative_to(machine.home).parts[0], file.stat().st_mode & 0o077) for file in holders)
        assert places == [("setup.json", 0), ("swarms", 0)]

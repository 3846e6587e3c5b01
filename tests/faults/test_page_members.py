"""The founder's page invites, lists and revokes members: real `dsd up` processes, in Chromium."""

import httpx
import pytest

from dsd_launcher.browser import _redirect_to
from dsd_launcher.home import Home
from testbed.machines.homes import printed, up
from tests.client.gateway.chat_page import browser, screenshot
from tests.conftest import eventually
from tests.faults.test_page_machines import assert_fits, is_visible
from tests.faults.weights.test_switch_commands import SMALL, dsd, light_install

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "light_install"]

MARKUP = "<img src=x onerror=alert(1)>"
IS_IDLE = "!document.getElementById('member-fields').disabled"


async def click(page, selector):
    """Click in or before the dialog, and return the outcome that it then shows."""
    await page.until(f"document.querySelector({selector!r})?.checkVisibility()")
    await page.evaluate(f"document.querySelector({selector!r}).scrollIntoView({{block: 'nearest'}})")
    await page.click(selector)
    await page.until(IS_IDLE)
    return (await page.texts("#member-outcome"))[0]


async def invite(page, name, *, to_serve=False):
    await page.evaluate("document.getElementById('member-form').reset()")
    await click(page, "#member-name")
    await page.type(name)
    if to_serve:
        await click(page, "#member-serves")
    return await click(page, "#member-form .primary")


async def shown_code(page):
    return (await page.texts("#member-outcome code"))[0].removeprefix("dsd up --join ")


async def watch(page):
    await page.call("Emulation.setFocusEmulationEnabled", enabled=True)
    await page.until("document.querySelector('#ready.yes')", 120)


async def last_words(page, home):
    """Return what the page of an excluded machine says once its `dsd up` has ended."""
    await eventually(lambda: not Home(home).is_running(), seconds=120)
    await page.evaluate("notice.textContent = ''")
    await page.until("notice.textContent && ready.textContent === 'excluded from the swarm'")
    await screenshot(page, f"excluded-{home.name}")
    return (await page.texts("#notice"))[0]


async def test_only_the_founders_own_browser_invites_lists_and_revokes(browser, tmp_path):
    north = tmp_path / "north"
    async with up(north, SMALL, "--drafter=none", "--name=North") as output, httpx.AsyncClient(trust_env=False) as http:
        shared = await printed(output, r" +dsd up --join (\S+@\S+)")
        url = await printed(output, r"page: (\S+)")
        await printed(output, r"(ready): .*")
        [link] = (word for word in (await dsd(north, "up", "--no-browser")).stdout.split() if "#owner=" in word)
        key = link.partition("=")[2]
        async with browser.page(url) as page:
            await page.resize(1366, 850)
            await page.until("!document.getElementById('no-controls').hidden")
            assert not await is_visible(page, "#open-members")

        async with browser.page(_redirect_to(Home(north), link)) as page:
            await page.until("location.protocol === 'http:' && location.hash === '' && document.readyState === 'complete'")
            await page.reload()
            await page.resize(1366, 850)
            await click(page, "#open-members")
            assert "a name is one word" in await invite(page, MARKUP)
            assert "north is this machine's name" in await invite(page, "north", to_serve=True)
            await invite(page, "Guest")
            assert await page.evaluate("document.activeElement.matches('#member-form *')")
            guest = await shown_code(page)
            await invite(page, "east")
            await invite(page, "east", to_serve=True)
            assert "--" not in await invite(page, "east")
            assert await page.texts("#member-list .person") == ["guest", "east", "The shared code"]
            assert (await page.texts("#member-list .facts > :first-child"))[:2] == ["may use", "may serve"]
            await assert_fits(page, "members")

            question = ("chat", "Hello", "--max-new-tokens=2", "--trust=north", "--drafter=none", f"--join={guest}")
            answered = await dsd(tmp_path / "guest", *question)
            assert answered.returncode == 0, answered.stderr
            async with (
                up(tmp_path / "visitor", f"--join={guest}", "--drafter=none") as visitor,
                browser.page(await printed(visitor, r"page: (\S+)")) as guests_page,
            ):
                await watch(guests_page)
                assert "Exclude all machines of guest" in await click(page, "#member-list li:first-child button")
                assert "the swarm has been told" in await click(page, "#member-outcome .primary")
                assert "has revoked the invitation of guest" in await last_words(guests_page, tmp_path / "visitor")
            assert "has revoked the invitation of guest" in (await dsd(tmp_path / "guest", *question)).stderr

            async with up(tmp_path / "south", f"--join={shared}", "--drafter=none", f"--name={MARKUP}") as south:
                members_url = await printed(south, r"page: (\S+)")
                await page.until("document.querySelectorAll('#peers .machine-name').length === 2", 120)
                controls, own = f"{members_url}/v1/dsd/machine", {"X-DSD-Owner-Key": Home(tmp_path / "south").owner_key()}
                assert (await http.get(controls, headers={"X-DSD-Owner-Key": key})).status_code == 403
                assert (await http.get(controls, headers=own)).json()["is_founder"] is False
                assert (await http.get(f"{controls}/members", headers=own)).status_code == 400
                assert MARKUP in await click(page, "#member-list li:last-child button")
                await assert_fits(page, "members-retire")
                async with browser.page(f"{members_url}/#owner={own['X-DSD-Owner-Key']}") as members_page:
                    await watch(members_page)
                    await click(page, "#member-outcome .primary")
                    assert "has retired this swarm's shared code" in await last_words(members_page, tmp_path / "south")
            assert await page.texts("#member-list .state") == ["revoked", "retired"]
            assert (await http.get(f"{url}/v1/dsd/machine/members", headers={"X-DSD-Owner-Key": key})).status_code == 403

            await click(page, "#close-members")
            await assert_fits(page, "members-button", in_drawer=True)
            await click(page, "#add-machine")
            await page.until("document.getElementById('members').open && document.getElementById('member-serves').checked")
            assert await page.texts("#members img, #member-outcome *") == []
        assert not any(secret in (north / "dsd.log").read_text() for secret in (key, guest))

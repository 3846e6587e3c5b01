"""The page's picker switches a real `dsd up`, and its gateway, the page and a running `dsd chat` follow."""

import asyncio
import json
import sys
from asyncio.subprocess import PIPE

from dsd_core.system.tasks import in_background
from testbed.machines.homes import Users, printed, up
from testbed.processes import KILL, spawn_async
from tests.client.gateway.chat_page import ask, browser, change_setting, screenshot
from tests.faults.home.machines import MODEL
from tests.faults.test_page_machines import until_text
from tests.faults.test_page_models import agree, click_switch
from tests.faults.weights.test_switch_commands import SMALL, light_install

__all__ = ["browser", "light_install"]


async def test_the_gateway_page_and_chat_follow_a_switch_from_the_picker(browser, tmp_path):
    home, exported, users = tmp_path / "home", tmp_path / "chat.json", Users()
    async with asyncio.timeout(200), up(home, SMALL) as output:
        url = await printed(output, r"page: (\S+)")
        owners_link = await printed(output, r"your own link.*: (\S+)")
        await printed(output, r"(ready): .*")
        command = sys.executable, "-m", "dsd_launcher", "chat", f"--data-dir={home}", "--max-new-tokens=4"
        async with spawn_async(*command, stdin=PIPE, stdout=PIPE, stderr=PIPE, stop=KILL) as chat:
            chat.stdin.write(b"One.\n")
            await chat.stdout.readline()
            async with browser.page(owners_link) as page, in_background(users.keep_asking(url)):
                await page.until("!document.getElementById('open-models').disabled")
                await page.click("#open-models")
                await page.until("document.querySelector('#choices .tag')")
                await page.click("#wanted")
                await page.type(MODEL)
                await page.press_enter()
                await page.until("document.querySelector('#plan dt')")
                await screenshot(page, "real-plan")
                await agree(page)
                await click_switch(page)
                await until_text(page, "#switch-status", f"The swarm has switched to {MODEL}.")
                await until_text(page, "#model", MODEL)
                await page.until("document.querySelector('#ready.yes')")
                await page.evaluate("wanted.value = ''; wanted.dispatchEvent(new Event('input'))")
                await screenshot(page, "switched")
                await page.click("#close-models")
                await change_setting(page, "max-tokens", "4")
                await ask(page, "Hello")
                assert (await page.texts(".turn .error"), page.complaints) == ([], [])
            _, notes = await chat.communicate(f"Two.\n/save {exported}\n".encode())
    assert users.answers
    assert users.failures == []
    assert f"The swarm has switched to {MODEL}." in notes.decode()
    saved = json.loads(exported.read_text())
    assert (saved["model"], [message["role"] for message in saved["messages"]]) == (MODEL, ["user", "assistant"] * 2)

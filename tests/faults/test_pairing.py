"""A phone pairs with a real `dsd up`: by the QR code in the terminal or on the page, in Chromium."""

import io
import re

import httpx
import pytest
import zxingcpp
from PIL import Image

from testbed.machines.homes import printed, up
from tests.client.gateway.chat_page import ask, browser, change_setting
from tests.faults.test_page_machines import assert_fits, until_text
from tests.faults.weights.test_switch_commands import SMALL, dsd, light_install
from tests.launcher.test_pairing import scan

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "light_install"]

IS_READY = "document.querySelector('#ready.yes')"


def on_loopback(link):
    return re.sub(r"//[\d.]+:", "//127.0.0.1:", link)


async def test_a_phone_pairs_is_remembered_and_is_locked_out(browser, tmp_path):
    home = tmp_path / "home"
    async with up(home, SMALL, "--drafter=none") as output, httpx.AsyncClient(trust_env=False) as http:
        url = await printed(output, r"page: (\S+)")
        owners_link = await printed(output, r"your own link.*: (\S+)")
        await printed(output, r"(ready): .*")
        shown = (await dsd(home, "pair")).stdout
        link = re.search(r"http://\S+", shown)[0]
        address, _, key = on_loopback(link).partition("#key=")
        assert scan(shown.partition("\n\n")[0]) == link
        assert f"allow TCP port {httpx.URL(link).port} in this machine's firewall" in shown

        with_key = {"Authorization": f"Bearer {key}"}
        assert (await http.get(f"{url}/v1/models")).status_code == 200
        assert (await http.get(f"{address}v1/models")).status_code == 401
        by_lan_name = {"Host": httpx.URL(link).netloc.decode()}
        assert (await http.get(f"{address}api/tags", headers=with_key | by_lan_name)).status_code == 200
        assert (await http.post(f"{address}v1/dsd/machine/invite", headers=with_key)).status_code == 404

        async with browser.page(on_loopback(link)) as phone:
            await phone.resize(390, 844)
            await phone.until(IS_READY)
            assert await phone.evaluate("location.href") == address
            await change_setting(phone, "max-tokens", "4")
            await ask(phone, "Hello")
            assert (await phone.texts(".turn .error"), phone.complaints) == ([], [])
            await phone.click("#open-swarm")
            assert await phone.evaluate("document.getElementById('add-machine').hidden")
            later = await browser.tab(address, phone.context)
            await later.until(IS_READY)
            for control in ("#open-settings", "#remember-key", "#settings button"):
                await later.click(control)
            assert key not in await later.evaluate("JSON.stringify(localStorage)")
            await until_text(await browser.tab(address, phone.context), "#ready", "API key missing or wrong")

        async with browser.page(owners_link) as page:
            await page.until("!document.getElementById('pair-phone').hidden")
            await page.resize(1366, 850)
            await page.click("#pair-phone")
            await until_text(page, "#pairing code", link)
            assert f"TCP port {httpx.URL(link).port} in this machine" in (await page.texts("#pairing .hint"))[0]
            await assert_fits(page, "pair")
            [found] = zxingcpp.read_barcodes(Image.open(io.BytesIO(await page.screenshot())))
            assert found.text == link
            await page.click("#pairing > button")
            await until_text(page, "#pairing p", "The paired devices are locked out.")
        assert (await dsd(home, "pair", "--forget")).returncode == 0
        with pytest.raises(httpx.ConnectError):
            await http.get(f"{address}v1/models", headers=with_key)
        assert key not in (await dsd(home, "pair")).stdout + (home / "dsd.log").read_text()
        assert (await http.get(f"{address}v1/models", headers=with_key)).status_code == 401

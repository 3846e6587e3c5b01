"""Version 1 of the cookie that unlocks a browser's chats. It is never written anew."""

from fastapi import Request

from dsd_client.chat_store.store import ChatStore
from dsd_client.gateway.chats.people import guest_of
from dsd_core.network import private_file
from tests.stored_formats.test_chats_1 import FROZEN


def test_a_stored_cookie_opens_its_chats_beside_other_cookies(tmp_path):
    private_file.create(tmp_path / "chats.sqlite3", FROZEN.read_bytes())
    cookies = b"theme=dark; dsd_chats_1_0_0=damaged; " + FROZEN.with_name("cookie-1.txt").read_bytes().strip()
    secret = guest_of(Request({"type": "http", "headers": [(b"cookie", cookies)]})).secret
    assert secret is not None
    assert [header.title for header in ChatStore(tmp_path, secret).headers()] == ["Ferries"]

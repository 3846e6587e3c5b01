"""Locking paired devices out while one of them is being answered."""

import asyncio
import logging
from unittest.mock import Mock

import httpx
import pytest

from dsd_client.gateway import pairing
from dsd_client.gateway.app import AppState
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.controls.machine import Pairing
from dsd_client.gateway.gateway import Gateway
from dsd_core.network.http_server import listen
from dsd_core.system.tasks import in_background
from tests.client.gateway.answer_script import scripted_answers
from tests.client.gateway.chat_visitor import visitor
from tests.conftest import eventually


@pytest.mark.faults("sessions")
async def test_a_device_that_is_locked_out_in_mid_answer_loses_it_without_a_traceback(tmp_path, monkeypatch, caplog):
    listener, events = listen("127.0.0.1", 0), Mock()
    port = listener.getsockname()[1]
    monkeypatch.setattr(pairing, "listen", lambda *_: listener)
    state, saved = AppState(Gateway(None, GatewayConfig(data_dir=tmp_path))), Mock(return_value=Pairing("key", port))
    with scripted_answers() as script:
        async with (
            in_background(pairing.serve_paired_devices(state, saved, events)),
            visitor(f"http://127.0.0.1:{port}", Authorization="Bearer key") as phone,
        ):
            watching = asyncio.create_task(phone.ended(await phone.send("Hello")))
            await script.completions[0].send("The answer")
            saved.return_value = None
            with pytest.raises(httpx.TransportError):
                await watching
            await eventually(lambda: events.emit.call_args.kwargs == {"port": None})
            await eventually(lambda: not state.chats._tasks)  # Its answer has ended, although the script has not.
        await state.chats.close()
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []

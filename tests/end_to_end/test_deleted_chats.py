"""A chat that is deleted in the terminal or on the page leaves the disks of real nodes."""

import asyncio
import time

import pytest
from click.testing import CliRunner

from dsd_client.__main__ import cli
from dsd_client.gateway.chats.deleted_chats import DeletedChats
from dsd_client.gateway.models.model_pool import ModelPool
from dsd_client.swarm.config import ClientConfig
from dsd_node.control import AT_ONCE_FILE, PAUSE_FILE
from tests.client.gateway.chat_visitor import visitor
from tests.client.gateway.conftest import served
from tests.conftest import eventually
from tests.node.stage.disk.restarts import real_nodes

pytestmark = pytest.mark.faults("commands")

KEPT, SECRET = "x y " * 30, "z w " * 30
SAVE_SECONDS = 60.0


def entries(folder):
    return set(folder.glob("node-*/prefix-cache/*.prefix"))


def chats_on_disk(folder):
    """Return how many prefixes each of the two nodes has."""
    return [len(list(folder.glob(f"node-{node}/prefix-cache/*.prefix"))) for node in range(2)]


async def test_the_terminal_the_page_and_a_gateway_without_a_model_each_remove_only_the_deleted_chat(
    target, tmp_path, monkeypatch
):
    data_dir, seen = tmp_path / "client", []

    def lines():
        yield from (KEPT, "/clear", SECRET)
        deadline = time.monotonic() + SAVE_SECONDS
        while chats_on_disk(tmp_path) != [2, 2] and time.monotonic() < deadline:
            time.sleep(0.1)
        seen.append(chats_on_disk(tmp_path))
        yield "/delete"
        seen.append(chats_on_disk(tmp_path))

    monkeypatch.setattr("dsd_client.cli.commands.chat.command.piped_lines", lines)
    async with real_nodes(tmp_path, {"0:2": str(target), "2:4": str(target)}) as (swarm, client):
        joins = [f"--join={token}" for token in swarm.joins]
        arguments = ["chat", *joins, f"--model={target}", "--drafter=none", "--max-new-tokens=4", f"--data-dir={data_dir}"]
        done = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input="", catch_exceptions=False)
        assert (done.exit_code, seen) == (0, [[2, 2], [1, 1]])
        kept = entries(tmp_path)

        async with served(client, data_dir=data_dir) as gateway, visitor(gateway.url) as guest:
            await guest.ended(chat := await guest.send(SECRET, options={"max_tokens": 4}))
            await eventually(lambda: chats_on_disk(tmp_path) == [2, 2], SAVE_SECONDS)
            assert (await guest.http.get(f"{chat}/export/json")).json()["model"] == gateway.gateway.model
            await guest.post(f"{chat}/delete")
        await eventually(lambda: entries(tmp_path) == kept)

        for name in (AT_ONCE_FILE, PAUSE_FILE):
            (tmp_path / "node-1" / name).touch()
        await eventually(lambda: "paused" in (tmp_path / "node-1" / "node-state.json").read_text(), SAVE_SECONDS)
        config = ClientConfig(swarm.joins, data_dir=data_dir)
        deleted = DeletedChats(ModelPool(config), config)
        [key] = (data_dir / "chat-keys").iterdir()
        deleted.add(key.name)
        await deleted.close()
        await eventually(lambda: not entries(tmp_path))

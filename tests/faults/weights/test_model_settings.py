"""`--yarn` and `--chat-template` are given once, on the founder of two machines that run `dsd up`."""

import asyncio

import httpx

from testbed.machines.homes import free_port, printed, up, url_once_serving
from tests.engine.weights.gguf.tiny_models import write
from tests.faults.weights.test_switch_commands import SMALL, dsd, light_install  # noqa: F401

SCALED = ("[tide]", 2048)


async def settings_at(home):
    """Return a gateway's prompt for one question, and its model's context length, once it has answered that question."""
    chat = {"messages": [{"role": "user", "content": "tide"}], "max_tokens": 1}
    async with httpx.AsyncClient(base_url=await url_once_serving(home), timeout=60, trust_env=False) as http:
        while (await http.post("/v1/chat/completions", json=chat)).is_error:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        prompt = (await http.post("/detokenize", json=(await http.post("/tokenize", json=chat)).json())).json()["prompt"]
        return prompt.strip(), (await http.get("/v1/models")).json()["data"][0]["meta"]["n_ctx_train"]


async def until_settings(home, expected):
    async with asyncio.timeout(60):
        while await settings_at(home) != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


async def test_settings_reach_a_joiner_and_survive_switches_a_restart_and_a_restore(tmp_path, monkeypatch):
    founder, other, template = tmp_path / "founder", tmp_path / "other", tmp_path / "own.jinja"
    model = str(write("qwen3", tmp_path / "tiny.gguf", chat=True))
    template.write_text("{% for message in messages %}[{{ message.content }}]{% endfor %}")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    async with up(founder, model, "--drafter=none", f"--chat-template={template}") as first:
        code = await printed(first, r" +dsd up --join (\S+@\S+)")
        await printed(first, r"(serving): .*")
        template.unlink()
        with monkeypatch.context() as elsewhere:
            elsewhere.setenv("XDG_DATA_HOME", str(tmp_path / "other-data"))
            async with up(other, "--join", code, "--drafter=none"):
                elsewhere.undo()
                assert await settings_at(other) == ("[tide]", 512)
                assert "with --yarn 4 and the chat template" in (await dsd(founder, "use", model, "--yarn=4")).stdout
                await until_settings(other, SCALED)
                assert (await dsd(founder, "use", SMALL)).stdout.endswith(f"the swarm serves {SMALL}\n")
                assert "with --yarn 4 and the chat template" in (await dsd(founder, "use", model)).stdout
                await until_settings(other, SCALED)
    async with up(founder) as again:
        await printed(again, r"(serving): .*")
        assert await settings_at(founder) == SCALED
        assert (await dsd(founder, "backup", str(tmp_path / "backup.json"))).returncode == 0
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "new-data"))
    assert (await dsd(tmp_path / "new", "restore", str(tmp_path / "backup.json"))).returncode == 0
    async with up(tmp_path / "new", "--drafter=none", f"--listen=127.0.0.1:{free_port()}", f"--port={free_port()}"):
        assert await settings_at(tmp_path / "new") == SCALED
        used = await dsd(tmp_path / "new", "use", model, "--yarn=off", "--chat-template=off")
        assert used.stdout.endswith(f"the swarm serves {model}\n")

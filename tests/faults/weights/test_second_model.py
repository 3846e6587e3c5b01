"""`dsd up --also` on real machines on loopback: both nodes, every gateway, and what may go wrong."""

import asyncio
import json
import os
import signal
from contextlib import asynccontextmanager

import httpx
import numpy as np

from dsd_core.local_state.home_files import Phase
from dsd_engine.weights.gguf.format import TensorShape, encode, lay_out
from dsd_launcher.home import Home
from dsd_launcher.second_model import SECOND
from testbed.emulation.random_gguf import CONTROL, F32, byte_tokenizer
from testbed.machines.homes import printed, up, url_once_serving
from tests.client.gateway import editors
from tests.client.gateway.scripted import FIM_TOKENS
from tests.conftest import eventually
from tests.faults.home.machines import MODEL
from tests.faults.weights.test_model_picker import answering, listed, until_listed
from tests.faults.weights.test_switch_commands import SMALL, dsd, light_install
from tests.hub_server import serving

__all__ = ["light_install"]

OPTIONS = "--memory=1", "--drafter=recall"
CODER = "coder.gguf"


def write_coder(path):
    """Write a random Llama with Qwen's FIM tokens, a token for each byte, and a context of 32,768. It writes ASCII."""
    values, width, size = byte_tokenizer(270), 32, 270
    for number, name in enumerate(FIM_TOKENS, 257):
        values["tokenizer.ggml.tokens"][number], values["tokenizer.ggml.token_type"][number] = name, CONTROL
    sizes = {"context_length": 32_768, "embedding_length": width, "feed_forward_length": width, "block_count": 2}
    sizes |= {"vocab_size": size, "attention.head_count": 1, "attention.layer_norm_rms_epsilon": 1e-5}
    values |= {"general.architecture": "llama"} | {f"llama.{key}": value for key, value in sizes.items()}
    shapes = {"token_embd": (width, size), "output_norm": (width,), "output": (width, size)}
    for name in ["attn_norm", "ffn_norm", "attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"]:
        shapes |= {f"blk.{layer}.{name}": (width,) if "norm" in name else (width, width) for layer in range(2)}
    tensors = {f"{name}.weight": TensorShape(F32, shape) for name, shape in shapes.items()}
    layout, random = lay_out({key: encode(value) for key, value in values.items()}, tensors), np.random.default_rng(0)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, place in layout.tensors.items():
            weights = random.standard_normal(place.shape[::-1], np.float32)
            if name == "output.weight":
                weights[:32] = weights[127:] = 0
            file.seek(place.start)
            file.write(weights.tobytes())
        file.truncate(layout.nbytes)
    return path


@asynccontextmanager
async def gateway_of(home):
    async with httpx.AsyncClient(base_url=await url_once_serving(home), timeout=120, trust_env=False) as http:
        yield http


def state_of(home):
    return Home(home).read_state()


async def until_status(http, model, status):
    """Wait until a chat with `model` gets this status. Meanwhile it may fail, but no other model may answer."""
    async with asyncio.timeout(90):
        while True:
            answer = await answering(http, model)
            assert answer == model or answer[0] == 503, answer
            if (200 if answer == model else answer[0]) == status:
                return answer
            await asyncio.sleep(0.3)


async def cached_tokens(http):
    body = {"prompt": "Mia has 3 shells and finds 4 more. " * 8, "max_tokens": 2, "temperature": 0}
    return (await http.post("/v1/completions", json=body)).json()["usage"]["prompt_tokens_details"]["cached_tokens"]


async def test_the_founders_second_model_serves_editors_and_never_switches_the_swarm(tmp_path):
    home, coder = tmp_path / "home", write_coder(tmp_path / CODER)
    async with up(home, *OPTIONS, "--name=desk", str(coder)):  # It is now a stored model, to which a request could switch.
        await url_once_serving(home)
    async with up(home, MODEL, f"--also={coder}", "--trust=desk") as output:
        assert "with a context of" in await printed(output, r"second model: (.* on cpu, .*)")
        async with gateway_of(home) as http:
            await until_listed(http, {MODEL: "loaded", CODER: "loaded"})
            await until_status(http, CODER, 200)
            await cached_tokens(http)
            cached = await cached_tokens(http)

            # The chunks exceed the context, and the three completions share their prompt.
            extra = editors.chunks(*(f"a{number} = 1\n" * 128 for number in range(16)))
            assert (await http.post("/infill", json=editors.llama_vscode_warm_up(extra))).json()["model"] == CODER
            answers = (await http.post("/infill", json=editors.llama_vscode("x = 1\n" * 256, "\n" * 64, "y =", extra))).json()
            assert [(answer["model"], answer["tokens_evaluated"] > 6000) for answer in answers] == [(CODER, True)] * 3
            assert await cached_tokens(http) == cached > 0
            assert "\nalso: " + str(coder) + " runs on desk, with a context of " in (await dsd(home, "status")).stdout
            (also,) = (await http.get("/v1/dsd/swarm")).json()["also"]
            assert (also["name"], also["is_second"], also["context_length"] >= 8192) == (CODER, True, True)
            assert (await http.get("/v1/dsd/swarm", params={"model": CODER})).json()["drafts"]["source"] == "the draft cache"

            pids = state_of(home).pids
            switching = asyncio.create_task(dsd(home, "use", SMALL))
            while not switching.done():
                assert await answering(http, CODER) == CODER
                await asyncio.sleep(0.3)
            assert ((await switching).stdout.endswith(f"the swarm serves {SMALL}\n"), state_of(home).pids) == (True, pids)
            await eventually(lambda: state_of(home).model == SMALL)  # `dsd use` waits for the nodes, and the gateway follows.

            os.kill(pids[SECOND], signal.SIGKILL)
            await printed(output, r"second model: the second node stopped, (.*)")
            await until_status(http, CODER, 200)
            assert state_of(home).model == SMALL

            assert (await dsd(home, "pause")).returncode == 0
            assert not Home(home / "node" / "second").is_running()
            assert (await dsd(home, "resume")).returncode == 0
            await until_status(http, CODER, 200)

            assert (await dsd(home, "up", "--also=")).returncode == 0
            assert not Home(home / "node" / "second").is_running()
            await until_listed(http, {SMALL: "loaded", MODEL: "unloaded", CODER: "unloaded"})
            assert ("also" in Home(home).read_setup().options, "also:" in (await dsd(home, "status")).stdout) == (False, False)


async def test_a_members_second_model_answers_at_every_gateway(tmp_path, monkeypatch):
    """Only the member's environment can resolve the name, so the founder's gateway gets the tokenizer from its second node."""
    founder, member, name = tmp_path / "founder", tmp_path / "member", "lmstudio:coder"
    write_coder(tmp_path / "user" / ".lmstudio" / "models" / "org" / "coder" / CODER)
    async with up(founder, *OPTIONS, MODEL) as output:
        code = await printed(output, r" +dsd up --join (\S+@\S+)")
        monkeypatch.setenv("HOME", str(tmp_path / "user"))
        monkeypatch.setenv("HF_HOME", str(tmp_path / "member-hf"))
        async with gateway_of(founder) as far:
            async with up(member, *OPTIONS, "--name=laptop", "--join", code, "--also", name), gateway_of(member) as near:
                for http in (near, far):
                    await until_listed(http, {MODEL: "loaded", name: "loaded"})
                    await until_status(http, name, 200)
                assert (await far.post("/infill", json=editors.llama_vscode_warm_up([]))).json()["model"] == name
                assert [each["name"] for each in json.loads((await dsd(founder, "status", "--json")).stdout)["also"]] == [name]
                assert name in (await dsd(founder, "models")).stdout
            await until_listed(far, {MODEL: "loaded"})
            assert "laptop was paused or stopped" in (await until_status(far, name, 503))[1]["message"]
            assert (await far.post("/infill", json=editors.llama_vscode_warm_up([]))).status_code == 503

            async with up(member, "--also=", SMALL), gateway_of(member) as near:  # a machine with a model of its own
                await until_listed(near, {SMALL: "loaded", MODEL: "loaded"})
                assert [await answering(near, model) for model in (None, MODEL)] == [SMALL, MODEL]


async def test_a_setting_that_cannot_work_is_refused_in_one_line_and_changes_nothing(tmp_path):
    home, coder = tmp_path / "home", write_coder(tmp_path / CODER)
    (tmp_path / "notes.txt").write_text("no draft cache")

    async def refusal(*arguments):
        setup, done = Home(home).read_setup(), await dsd(home, "up", *arguments)
        assert (done.returncode != 0, done.stderr.count("\n"), Home(home).read_setup()) == (True, 1, setup), done
        assert "applied" not in done.stdout
        return done.stderr

    assert "no file" in await refusal(MODEL, f"--also={tmp_path / 'no.gguf'}")
    assert "needs" in await refusal(SMALL, f"--also={MODEL}", "--memory=30MB")
    assert "no file" in await refusal(MODEL, f"--drafter={tmp_path / 'no.gguf'}")
    async with up(home, "--memory=60MB", "--drafter=recall", SMALL), gateway_of(home) as http:
        pids = state_of(home).pids
        assert "no file" in await refusal(f"--also={tmp_path / 'no.gguf'}")
        assert "the swarm's own model" in await refusal(f"--also={SMALL}", "--memory=1")
        assert "needs" in await refusal(f"--also={MODEL}", "--auto-switch=off")
        assert "no file" in await refusal(f"--drafter={tmp_path / 'no.gguf'}")
        assert "not a draft cache" in await refusal(f"--drafter=recall:{tmp_path / 'notes.txt'}")
        assert (await listed(http), state_of(home).pids) == ({SMALL: "loaded"}, pids)

        assert "\nsecond model: " in (await dsd(home, "up", f"--also={coder}", "--memory=1")).stdout
        await until_listed(http, {SMALL: "loaded", CODER: "loaded"})
        pids = state_of(home).pids
        assert "needs" in await refusal("--memory=1MB")
        assert state_of(home).pids == pids
        assert (await dsd(home, "up", f"--also={MODEL}")).returncode == 0
        await until_listed(http, {SMALL: "loaded", MODEL: "loaded"})

        assert (await dsd(home, "pause")).returncode == 0
        assert "no file" in await refusal(f"--also={tmp_path / 'no.gguf'}")
        assert "needs" in await refusal("--also=", "--memory=1MB")


async def test_a_name_that_the_hub_denies_is_refused_at_a_start(tmp_path, monkeypatch):
    monkeypatch.delenv("HF_HUB_OFFLINE")
    with serving(tmp_path) as hub:
        hub.error = 404, "RepoNotFound"
        monkeypatch.setenv("HF_ENDPOINT", hub.address)
        for flag in ("--drafter", "--also"):
            done = await dsd(tmp_path / "home", "up", SMALL, flag, "org/typo")
            assert (done.returncode, "the hub has no model org/typo" in done.stderr) == (5, True), done
    assert Home(tmp_path / "home").read_setup() is None


async def test_outside_its_hours_a_machine_ends_its_second_node_too(tmp_path):
    home, coder = tmp_path / "home", write_coder(tmp_path / CODER)
    off = tmp_path / "hours are over"
    with (tmp_path / "sitecustomize.py").open("a") as site:
        site.write("\nimport os\nfrom dsd_node.limits.hours import Hours\n")
        site.write(f"Hours.minutes_until_open = lambda *_: int(os.path.exists({str(off)!r}))\n")
    async with up(home, *OPTIONS, SMALL, f"--also={coder}", "--hours=1-2"):
        await eventually(lambda: state_of(home).second_phase == Phase.SERVING, seconds=120)
        off.touch()
        await eventually(lambda: "--hours" in state_of(home).detail, seconds=120)
        assert not Home(home / "node" / "second").is_running()
        off.unlink()
        await eventually(lambda: state_of(home).second_phase == Phase.SERVING, seconds=120)

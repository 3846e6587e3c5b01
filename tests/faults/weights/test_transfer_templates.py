"""A chat template, from peers or local, renders within limits of time, memory and size."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from dsd_core.errors import UnsupportedModel, UsageError
from dsd_engine.chat import template_process
from dsd_engine.chat.sandbox import render
from dsd_engine.chat.template import apply_template
from dsd_engine.chat.template_fallback import with_template_fallback
from dsd_engine.chat.template_process import TemplateProcess
from dsd_engine.loader.find import find_model
from tests.conftest import build_tokenizer
from tests.engine.llama_cpp.heads.tiny_heads import header_only_target
from tests.engine.weights.sharing.machines import sharing_swarm

HONEST = "{{ bos_token }}{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}{{ tools | tojson }}"
MESSAGES = [{"role": "user", "content": "héllo\n\ud800<|im_end|>\ud801\udc00 \u2028"}]
LOOP = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
DOUBLING = "{% set n = namespace(a=['x' * 9999]) %}{% for _ in range(64) %}{% set n.a = [n.a, n.a] %}{% endfor %}{{ n.a }}"


@pytest.fixture
def templates(monkeypatch):
    monkeypatch.setattr(template_process, "MAX_CPU_SECONDS", 0.5)
    with closing(TemplateProcess()) as process:
        yield process


def test_a_well_behaved_template_gives_the_same_text_and_errors(templates):
    options = {"tools": [{"name": "a", "parameters": {"z": 1, "a": None}}], "bos_token": "<s>"}
    assert templates.render(HONEST, MESSAGES, **options) == render(HONEST, MESSAGES, **options)
    templates.close()
    with pytest.raises(UsageError, match=r"does not allow these messages: no\[2Jx{400,500}$"):
        templates.render("{{ raise_exception('no\x1b[2J' + 'x' * 9999) }}", MESSAGES)
    with pytest.raises(UsageError, match="unsafe"):
        templates.render("{{ messages.__class__.__mro__ }}", MESSAGES)
    with pytest.raises(UnsupportedModel, match="cannot be read"):
        templates.render("{% if %}", MESSAGES)


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        (LOOP, "more than 0.5 s"),
        ("{{ 9 ** (9 ** 9) }}", "more than 0.5 s"),
        ("{{ 'x' * (messages | length * 10 ** 10) }}", "of memory"),
        (DOUBLING, "takes more than"),
        ("{{ 'x' * (messages | length * 3000000) }}", "makes a prompt of 3000000 characters"),
    ],
    ids=["loop", "power", "memory", "doubling", "output"],
)
def test_a_template_that_exceeds_a_limit_is_killed_and_not_run_again(templates, template, cause, monkeypatch):
    with pytest.raises(UnsupportedModel, match=f"^the chat template from the swarm .*{cause}.*$"):
        templates.render(template, MESSAGES)
    monkeypatch.setattr(template_process.subprocess, "Popen", None)
    with pytest.raises(UnsupportedModel, match=cause):
        templates.render(template, MESSAGES)


def test_ctrl_c_during_a_rendering_leaves_no_reply_for_the_next(templates, monkeypatch):
    def interrupt():
        raise KeyboardInterrupt

    assert templates.render("first", MESSAGES) == "first"
    monkeypatch.setattr(templates._renderers[0]._process.stdout, "readline", interrupt)
    with pytest.raises(KeyboardInterrupt):
        templates.render("interrupted", MESSAGES)
    monkeypatch.undo()
    assert templates.render("next", MESSAGES) == "next"


def test_long_chats_leave_a_process_to_short_ones(templates):
    assert templates.render("first", MESSAGES) == "first"
    stopped = templates._renderers[0]._pid
    os.kill(stopped, signal.SIGSTOP)
    with ThreadPoolExecutor(3) as threads:
        try:
            long = [threads.submit(templates.render, "long", MESSAGES * 1000) for _ in range(2)]
            while templates._idle.qsize() == template_process.MAX_PROCESSES:
                time.sleep(0.001)
            assert threads.submit(templates.render, "short", MESSAGES).result(timeout=60) == "short"
            assert not any(each.done() for each in long)
        finally:
            os.kill(stopped, signal.SIGCONT)
        assert [each.result() for each in long] == ["long"] * 2


def test_one_long_conversation_does_not_disable_the_template(templates):
    template = "{% if messages | length > 1 %}" + LOOP + "{% endif %}fine"
    with pytest.raises(UnsupportedModel):
        templates.render(template, MESSAGES * 1000)
    assert templates.render(template, MESSAGES) == "fine"


@pytest.mark.parametrize("backend", ["llama.cpp", "transformers"])
def test_a_local_template_has_the_limits_and_still_serves_other_messages(tmp_path, templates, backend):
    template = "{% if messages[-1].content == 'Spin.' %}" + LOOP + "{% endif %}fine"
    if backend == "llama.cpp":
        file = header_only_target().changed({"tokenizer.chat_template": template}).write(tmp_path / "tiny.gguf")
        tokenizer = find_model(str(file)).tokenizer()
    else:
        tokenizer = with_template_fallback(build_tokenizer())
        tokenizer.chat_template = template
    with closing(tokenizer):
        assert apply_template(tokenizer, MESSAGES) == "fine"
        with pytest.raises(UnsupportedModel, match=r"^the model's chat template takes more than 0\.5 s; .*--chat-template"):
            apply_template(tokenizer, [{"role": "user", "content": "Spin."}])
        assert apply_template(tokenizer, MESSAGES) == "fine"


async def tokenizer_from_peers(tmp_path, settings):
    pytest.importorskip("xllamacpp")
    async with sharing_swarm(tmp_path) as swarm:
        await swarm.found(header_only_target().changed(settings).write(tmp_path / "files" / "tiny.gguf"))
        joiner = await swarm.join()
        return await joiner.run(joiner.model.tokenizer)


async def test_the_limits_apply_to_a_founders_template(tmp_path, templates):
    settings = {"tokenizer.chat_template": LOOP, "tokenizer.ggml.padding_token_id": 2**31}
    with closing(await tokenizer_from_peers(tmp_path, settings)) as tokenizer:
        with pytest.raises(UnsupportedModel, match="takes more than"):
            tokenizer.apply_chat_template(MESSAGES)
        assert tokenizer.decode(tokenizer.encode("raw text")) == "raw text"


async def test_an_oversized_template_is_refused(tmp_path):
    with pytest.raises(UnsupportedModel, match="a chat template of more than"):
        await tokenizer_from_peers(tmp_path, {"tokenizer.chat_template": "x" * 200_000})

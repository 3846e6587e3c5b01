"""llama.cpp's native routes, fill-in-the-middle, and the routes that the gateway lacks."""

from types import SimpleNamespace

import httpx
import pytest

from dsd_client.gateway.engine.fim import fim_prompt
from dsd_client.gateway.engine.line_stops import LineStops
from dsd_client.gateway.engine.prompt_cuts import cut_infill
from dsd_client.processing.fim_tokens import detect_fim_tokens
from tests.client.gateway.model_lists import chat_models
from tests.client.gateway.scripted import CONTEXT, FIM_TOKENS
from tests.conftest import END

GAP = {"input_prefix": "def f(", "input_suffix": "):"}
PROMPT = "<|fim_prefix|>def f(<|fim_suffix|>):<|fim_middle|>"


def token(scripted, name):
    return scripted.client.target.tokenizer.get_vocab()[name]


async def test_a_suffix_and_infill_build_the_same_prompt(scripted):
    scripted.will_write("x", "x", "x")
    assert (await scripted.post("/v1/completions", prompt="def f(", suffix="):"))["choices"][0]["text"] == "x"
    body = await scripted.post("/infill", **GAP)
    assert (body["content"], body["stop"], body["stop_type"], body["tokens_predicted"]) == ("x", True, "eos", 2)
    events = await scripted.events("/v1/infill", input_prefix="def ", prompt="f(", input_suffix="):")
    assert ("".join(event["content"] for event in events), events[-1]["stop"]) == ("x", True)
    assert scripted.client.prompts == [PROMPT] * 3


async def test_a_file_separator_ends_an_infill(scripted):
    scripted.will_write(["x", token(scripted, "<|file_sep|>"), "y"])
    body = await scripted.post("/infill", **GAP)
    assert (body["content"], body["stop_type"]) == ("x", "eos")


async def test_code_that_spells_a_fim_token_stays_text(scripted):
    spelt = " ".join([*FIM_TOKENS, END])
    await scripted.post("/infill", input_prefix=spelt, input_suffix=spelt, n_predict=1)
    control = [token(scripted, name) for name in (*FIM_TOKENS, END)]
    assert [each for each in scripted.client.last_ids if each in control] == control[:3]
    assert scripted.prompt.count(spelt) == 2


async def test_an_editor_plugins_warm_up_caches_the_context_files_that_fit(scripted):
    files = [{"filename": "big.py", "text": "7" * CONTEXT}, {"filename": "a.py", "text": "a = 1\n"}]
    plugin = {"input_extra": files, "samplers": ["top_k", "infill"], "t_max_prompt_ms": 1, "cache_prompt": True, "id_slot": 0}
    scripted.will_write("unused", "x\n    y\n  z")
    assert (await scripted.post("/infill", input_prefix="", input_suffix="", n_predict=0, **plugin))["content"] == ""
    body = await scripted.post("/infill", **GAP, **plugin, n_indent=4, response_fields=["content", "timings/cache_n", "no/ne"])
    context = "<|repo_name|>project\n<|file_sep|>a.py\na = 1\n<|file_sep|>file\n"
    assert scripted.prompt == context + PROMPT
    assert body.keys() == {"content", "timings/cache_n"}
    assert body["content"] == "x\n    y\n  "
    assert body["timings/cache_n"] >= len(scripted.client.target.encode(context))


@pytest.mark.parametrize(("before", "after"), [(CONTEXT, 0), (0, CONTEXT), (CONTEXT, CONTEXT), (20 * CONTEXT, 20 * CONTEXT)])
async def test_an_infill_beyond_the_context_keeps_the_text_nearest_the_cursor(scripted, before, after):
    prefix = ("far" if before else "") + "7" * before + "def f("
    suffix = "):" + "7" * after + ("far" if after else "")
    body = await scripted.post("/infill", input_prefix=prefix, input_suffix=suffix, n_predict=4)
    assert scripted.prompt.replace("7", "") == PROMPT
    assert 0.8 * CONTEXT < body["tokens_evaluated"] <= CONTEXT - 4
    assert (body["truncated"], body["dsd"]["truncated"]["tokens"] > 0) == (True, True)


async def test_typing_in_a_cut_file_keeps_the_prompt_s_beginning(scripted):
    code = "".join(f"v{number} = {number}\n" for number in range(CONTEXT))
    for typed in range(4):
        await scripted.post("/infill", input_prefix=code, prompt="7" * typed, input_suffix="", n_predict=1)
    assert len({prompt[:100] for prompt in scripted.client.prompts[-4:]}) <= 2


def test_the_deadline_ends_a_completion_at_a_line_end():
    times = iter([0.0, 0.5, 2.0, 3.0])
    scanner = LineStops(deadline_seconds=1.0, now=lambda: next(times)).stop_scanner(["c!"])
    assert [scanner.push(text) for text in ("a", "\nb", "c", "\nd")] == ["a", "\nb", "", "c"]
    assert scanner.stopped


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"], [1, 10, 97, 11, 98, 12]),
        (["▁<PRE>", "▁<SUF>", "▁<MID>"], [1, 10, 97, 11, 98, 12]),
        (["[PREFIX]", "[SUFFIX]"], [1, 11, 98, 10, 97]),
    ],
)
def test_each_family_orders_its_tokens_after_one_bos(names, expected):
    class Tokenizer:
        all_special_ids = ()

        def get_vocab(self):
            return {name: number for number, name in enumerate(names, 10)}

        def encode(self, text, add_special_tokens):
            return ([1] if add_special_tokens else []) + list(text.encode())

    tokenizer = Tokenizer()
    target = SimpleNamespace(tokenizer=tokenizer, encode=tokenizer.encode)
    target.encode_each = lambda texts: [tokenizer.encode(text, add_special_tokens=False) for text in texts]
    fim = detect_fim_tokens(tokenizer)
    assert fim_prompt(fim, target, "a", "b", (), 99) == (expected, 0)
    long, _ = fim_prompt(fim, target, "xxxxaaa", "byyyy", (), 99)
    assert bytes(cut_infill(long, fim, len(expected) + 2, len(long))) == bytes(expected).replace(b"a", b"aaa")


async def test_infill_is_refused_where_it_cannot_work(scripted, served_gateway):
    for fields in ({"prompt": [1]}, {"prompt": "a", "echo": True}):
        assert (await scripted.post("/v1/completions", 400, suffix="b", **fields))["error"]["param"] == "suffix"
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        error = (await http.post("/infill", json=GAP)).json()["error"]
    assert error["param"] == "input_suffix"
    assert "no fill-in-the-middle tokens" in error["message"]


async def test_the_native_completion_route_reports_why_it_stopped(scripted):
    scripted.will_write("a;b", "ABC")
    body = await scripted.post("/completion", prompt="the", stop=[";"])
    assert (body["content"], body["stop_type"], body["stopping_word"]) == ("a", "word", ";")
    assert (await scripted.post("/completion", prompt=[5], n_predict=2))["stop_type"] == "limit"


async def test_tokenize_and_detokenize_accept_llama_cpp_and_vllm_fields(scripted):
    text = f"naïve 🙂{END}"
    ids = scripted.client.target.encode(text)
    for fields in ({"content": text}, {"prompt": text, "add_special_tokens": False}):
        body = await scripted.post("/tokenize", **fields)
        assert (body["tokens"], body["count"], body["max_model_len"]) == (ids, len(ids), CONTEXT)
    assert await scripted.post("/detokenize", tokens=ids) == {"content": text, "prompt": text}
    assert (await scripted.post("/tokenize", content=END, with_pieces=True))["tokens"] == [{"id": 0, "piece": END}]
    assert 0 not in (await scripted.post("/tokenize", content=END, parse_special=False))["tokens"]
    chat = await scripted.post("/v1/tokenize", messages=[{"role": "user", "content": "hi"}])
    assert (await scripted.post("/detokenize", tokens=chat["tokens"]))["content"] == "[user]hi[assistant]"
    assert (await scripted.post("/tokenize", content=""))["tokens"] == []
    assert (await scripted.post("/tokenize", 400))["error"]["param"] == "content"
    assert (await scripted.post("/detokenize", 400, tokens=[10**30]))["error"]["param"] == "tokens"
    info = (await scripted.http.get("/tokenizer_info")).json()
    assert (info["eos_token"], info["bos_token"]) == (END, None)


@pytest.mark.faults("sessions")
async def test_only_health_and_ready_need_no_api_key(scripted):
    async with httpx.AsyncClient(base_url=scripted.gateway.url) as http:
        assert (await http.get("/v1/health")).json() == {"status": "ok"}
        paths = (await http.get("/openapi.json")).json()["paths"]
        statuses = {path: (await http.request(method, path)).status_code for path in paths for method in paths[path]}
    assert {path for path, status in statuses.items() if status != 401} == {"/health", "/v1/health", "/ready"}


async def test_the_model_list_reports_the_context_length(scripted):
    [model] = await chat_models(scripted.http)
    assert model["max_model_len"] == model["context_length"] == model["meta"]["n_ctx_train"] == CONTEXT


@pytest.mark.parametrize(("path", "advice"), [("/embedding", "/v1/embeddings"), ("/v1/audio/speech", "/openapi.json")])
async def test_an_unsupported_route_returns_404_with_advice(scripted, path, advice):
    message = (await scripted.post(path, 404))["error"]["message"]
    assert message.startswith(f"this gateway does not offer POST {path}; ")
    assert advice in message

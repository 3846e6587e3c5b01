"""An Ollama name means the model that Ollama runs."""

import hashlib
import json
import random
from contextlib import closing, suppress

import numpy as np
import pytest
from huggingface_hub import constants

from dsd_core.errors import DsdError, ModelNotFound, UnsupportedModel
from dsd_engine.chat.sandbox import render
from dsd_engine.llama_cpp.ollama.go_template import to_jinja
from dsd_engine.llama_cpp.projector.source import local_projector
from dsd_engine.loader.find import find_model
from dsd_engine.weights.gguf.format import TensorShape, decode, encode, lay_out
from dsd_engine.weights.hub import ollama
from dsd_engine.weights.hub.local_models import ollama_models
from tests.engine.weights.gguf.small_model import METADATA, WIDTH, tensors
from tests.engine.weights.sharing.machines import sharing_swarm
from tests.faults.images.tiny_projectors import write_pair

TEMPLATE = "tokenizer.chat_template"
OWN = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}"
ONE_EXCHANGE = "{{ if .System }}S:{{ .System }}\n{{ end }}U:{{ .Prompt }}\nA:{{ .Response }}</s>"
WHOLE_CHAT = """{{- /* a comment */ -}}
{{- $users := 0 }}{{ if or .System .Tools }}<s>{{ .System }}{{ range .Tools }}{{ json .Function }}{{ end }}</s>{{ end }}
{{- range $i, $m := .Messages }}
{{- $last := eq (len (slice $.Messages $i)) 1 -}}
{{- if eq .Role "system" }}{{ continue }}
{{- else if eq $m.Role "user" "tool" }}{{ $users = $i }}<u>{{ .Content }}</u>
{{ else }}<a>{{ with .Content }}{{ . }}{{ end }}{{ if not $last }}</a>{{ end }}
{{- end }}
{{- if and (ne .Role "assistant") $last }}<a {{ $users }} {{ "}}" }}>{{ end }}
{{- end }}"""


def chat(*turns):
    roles = {"S": "system", "U": "user", "A": "assistant"}
    return [{"role": roles[turn[0]], "content": turn[1:]} for turn in turns]


def gguf(changes=None, extra=(), *, base=METADATA):
    shapes = (tensors() if base is METADATA else {}) | dict.fromkeys(extra, TensorShape(0, (WIDTH,)))
    layout = lay_out({key: encode(value) for key, value in {**base, **(changes or {})}.items()}, shapes)
    return layout.header.ljust(layout.nbytes, b"\0")


class Store:
    def __init__(self, folder):
        self.folder = folder

    def blob(self, content):
        if not isinstance(content, bytes):
            content = (content if isinstance(content, str) else json.dumps(content)).encode()
        digest = hashlib.sha256(content).hexdigest()
        self.write(f"blobs/sha256-{digest}", content)
        return {"digest": f"sha256:{digest}"}

    def write(self, name, content):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())

    def manifest(self, config=None, **layers):
        listed = [{"mediaType": ollama.LAYER_TYPE + kind, **self.blob(content)} for kind, content in layers.items()]
        return {"config": self.blob(config or {}), "layers": listed}

    def add(self, place="manifests/registry.ollama.ai/library/tiny/latest", **layers):
        self.write(place, self.manifest(**{"model": gguf(), **layers}))

    def open(self, **layers):
        self.add(**layers)
        return find_model("ollama:tiny")


@pytest.fixture
def store(tmp_path, monkeypatch):
    for name in ("HOME", "USERPROFILE", "OLLAMA_MODELS"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr(ollama, "SERVICE_FOLDERS", ())
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "hf"))
    return Store(tmp_path)


def rendered(model, *turns):
    return render(decode(model.overrides[TEMPLATE]), chat(*turns), add_generation_prompt=True)


@pytest.mark.parametrize(
    ("template", "turns", "expected"),
    [
        (ONE_EXCHANGE, ("Sbe", "Ua", "Ab", "Uc", "Ud"), "S:be\nU:a\nA:b</s>U:c\n\nd\nA:"),
        (ONE_EXCHANGE, ("Ua", "Ab"), "U:a\nA:b</s>"),
        ('[INST] {{ .Prompt }} "é" {% [/INST]', ("Ua", "Ab", "Uc"), '[INST] a "é" {% [/INST]b[INST] c "é" {% [/INST]'),
        (WHOLE_CHAT, ("Sbe", "Ua", "Ab", "Uc"), "<s>be</s><u>a</u>\n<a>b</a><u>c</u>\n<a 3 }}>"),
        (WHOLE_CHAT, ("Ua", "Ab"), "<u>a</u>\n<a>b"),
    ],
)
def test_a_go_template_renders_as_in_ollama(template, turns, expected):
    assert render(to_jinja(template), chat(*turns), add_generation_prompt=True) == expected


def test_a_damaged_go_template_raises_only_expected_errors():
    chance, translated = random.Random(0), 0
    for _ in range(60):
        cut = chance.randrange(len(WHOLE_CHAT))
        damaged = WHOLE_CHAT[:cut] + chance.choice(["", *'"`(){}$.|,=']) + WHOLE_CHAT[cut + chance.randrange(4) :]
        with suppress(ValueError, DsdError):
            translated += bool(render(to_jinja(damaged), chat("Ua")))
    assert 0 < translated < 60


def test_a_template_that_only_the_manifest_has_is_used(store):
    model = store.open(template=ONE_EXCHANGE, license="MIT")
    assert (rendered(model, "Ua"), model.left_out) == ("U:a\nA:", ())
    assert model.shape == store.open().shape


@pytest.mark.parametrize(
    ("template", "default", "own"),
    [
        (OWN, "[system]Be 'it'.[user]x[assistant]y[user]a", "[system]own[user]x[assistant]y[user]a"),
        (OWN.replace(" %}[", " if m.role != 'system' %}["), "[user]Be 'it'.\n\nx[assistant]y[user]a", None),
    ],
)
def test_the_system_prompt_is_a_default_and_example_messages_come_first(store, template, default, own):
    model = store.open(model=gguf({TEMPLATE: template}), system="Be 'it'.", messages=chat("Ux", "Ay"))
    assert rendered(model, "Ua") == default
    assert own is None or rendered(model, "Sown", "Ua") == own


@pytest.mark.parametrize(
    ("layers", "phrase"),
    [
        ({"model": gguf({TEMPLATE: OWN}), "template": ONE_EXCHANGE}, "its Go template, so the file's own"),
        ({"template": '{{ printf "%s" .Prompt }}'}, "because it calls printf"),
        ({"config": {"renderer": "qwen3-coder"}}, "built-in chat format 'qwen3-coder'"),
        ({"system": "Be kind."}, "its system prompt"),
        ({"params": {"repeat_penalty": 1.1, "presence_penalty": 0, "num_ctx": 4096}}, "'repeat_penalty' of 1.1"),
        ({"params": {"temperature": "hot"}}, "'temperature' of 'hot'"),
        ({"params": {"stop": ["USER:"]}}, "stop strings 'USER:'"),
        ({"params": "{"}, "damaged"),
        ({"projector": gguf()}, "its projector"),
        ({"projector": gguf(base={"general.architecture": "clip", "clip.has_vision_encoder": True})}, "name its type"),
        ({"steering": "?"}, "its 'steering' layer"),
    ],
)
def test_what_is_not_applied_is_named_and_logged(store, caplog, layers, phrase):
    (part,) = store.open(**layers).left_out
    assert phrase in part
    assert part in caplog.text


def test_an_adapter_is_refused(store):
    with pytest.raises(UnsupportedModel, match="LoRA adapter"):
        store.open(adapter="any")


def test_the_projector_layer_is_the_models_projector(store):
    vision = {"general.architecture": "clip", "clip.has_vision_encoder": True, "clip.projector_type": "mlp"}
    projector = gguf(extra=["v.a"], base=vision)
    assert local_projector(store.open(projector=projector)).read_bytes() == projector


@pytest.mark.parametrize(
    ("changes", "extra", "message"),
    [
        ({"general.architecture": "gemma3", "gemma3.block_count": 34}, ["v.blk.0.a"], "vision.*ggml-org/gemma-3-4b-it-GGUF"),
        ({"general.architecture": "gemma4"}, ["a.blk.0.a"], "audio.*use gemma4-12b"),
        ({"general.architecture": "gptoss"}, [], "called gptoss.*use gpt-oss-20b"),
        ({"general.architecture": "qwen35", "qwen35.rope.dimension_sections": np.ones(3, "i4")}, [], "RoPE.*use qwen3.5-4b"),
        ({"general.architecture": "qwen3next"}, ["blk.0.ssm_dt"], "other names.*use smollm2"),
    ],
)
def test_a_dialect_is_refused_with_a_name_that_works(store, changes, extra, message):
    store.add(model=gguf(changes, extra))
    for name in ("ollama:tiny", str(ollama_models()["ollama:tiny:latest"])):
        with pytest.raises(UnsupportedModel, match=message):
            find_model(name)


def test_newer_manifests_come_first_and_their_llama_cpp_child_is_preferred(store):
    store.add(model=gguf({"general.name": "stale"}))
    children = [
        {"runner": "mlx", "digest": "sha256:" + "0" * 64},
        {"runner": "ggml", **store.blob(store.manifest(model=gguf(extra=["v.a"])))},
        {"runner": "llamacpp", **store.blob(store.manifest(model=gguf({"general.name": "converted"})))},
    ]
    store.write("manifests-v2/ollama.com/library/tiny/latest", {"manifests": children})
    store.add("manifests-v2/ollama.com/library/created/8b")
    assert find_model("ollama:tiny").weights.header.value("general.name") == "converted"
    assert list(ollama_models()) == ["ollama:created:8b", "ollama:tiny:latest"]


@pytest.mark.parametrize(
    ("typed", "listed"),
    [
        ("ollama:hf.co/someone/Tiny-GGUF:F32", "ollama:someone/Tiny-GGUF:F32"),
        ("ollama:huggingface.co/someone/tiny-gguf:f32", "ollama:someone/Tiny-GGUF:F32"),
        ("ollama:registry.ollama.ai/library/tiny", "ollama:tiny:latest"),
        ("ollama:library/tiny:latest", "ollama:tiny:latest"),
        ("https://ollama.com/library/tiny:latest", "ollama:tiny:latest"),
        ("ollama:tiny\N{ZERO WIDTH SPACE}", "ollama:tiny:latest"),
    ],
)
def test_ollamas_own_spellings_are_understood(store, typed, listed):
    store.add()
    store.add("manifests/hf.co/someone/Tiny-GGUF/F32", model=gguf({"general.name": "other"}))
    model = find_model(typed)
    assert model.weights.file.path == ollama_models()[listed]
    assert ollama.is_same_name(model.name, listed)
    assert not ollama.is_same_name(model.name, "ollama:tiny:8b")


def test_a_model_that_is_not_here_gets_its_real_cause(store):
    store.write("manifests/ollama.com/library/cloud/latest", {"layers": None})
    store.add("manifests/ollama.com/library/joined/latest", model=gguf({"general.name": "other"}))
    store.add()
    ollama_models()["ollama:tiny:latest"].unlink()
    causes = {"missing": "Ollama has no model 'missing'.*ollama pull", "cloud": "no GGUF weights", "tiny": "incomplete"}
    for name, cause in causes.items():
        with pytest.raises(ModelNotFound, match=cause):
            find_model(f"ollama:{name}")
    with pytest.raises(ModelNotFound, match="LM Studio has no model"):
        find_model("lmstudio:missing")


@pytest.mark.faults("weights")
async def test_template_sampling_and_stop_tokens_reach_a_machine_that_has_the_model_from_peers(store, tmp_path):
    (tmp_path / "files").mkdir()
    weights, _ = write_pair("llama", tmp_path / "files")
    with closing(find_model(str(weights)).tokenizer()) as tokenizer:
        stop, token = min((name, token) for name, token in tokenizer.get_vocab().items() if name.startswith("<"))
    store.add(model=weights.read_bytes(), system="Be a pirate.", params={"temperature": 0.5, "stop": [stop]})
    async with sharing_swarm(tmp_path) as swarm:
        founder = await swarm.found("ollama:tiny")
        (store.folder / "manifests").rename(store.folder / "elsewhere")
        client = await swarm.join()
        assert client.model.is_from_peers
        for machine in (founder, client):
            with closing(await machine.run(machine.model.tokenizer)) as tokenizer:
                settings = await machine.run(machine.model.generation_settings)
                assert "Be a pirate." in tokenizer.apply_chat_template(chat("Ua"))
            assert (settings["temperature"], settings["top_k"], token in settings["eos_token_id"]) == (0.5, 40, True)

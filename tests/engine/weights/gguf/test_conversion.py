"""Converting safetensors to GGUF preserves logits and tokenisation, and is deterministic."""

import json
import random
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest
import torch
from huggingface_hub import constants
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers import PreTrainedTokenizerFast

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound, StorageFull, UnsupportedModel
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import Output, TreeRows, compute_alone
from dsd_engine.weights.floats import to_floats
from dsd_engine.weights.gguf.conversion.numbers import F16, F32, Q8_0, to_type
from dsd_engine.weights.gguf.conversion.tokenizer import PRE_TOKENIZERS
from dsd_engine.weights.hub.safetensors_header import read_header
from testbed.checksums import write_checksums
from testbed.processes import spawn
from tests.conftest import END, LAYERS, TEXT, TinyModel, build_model, save
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.hub import REPOSITORY, Hub, serving

LLAMA_3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
YARN = {"rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0, "original_max_position_embeddings": 16}
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("llama", {}),
    "llama, tied": ("llama", {"tie_word_embeddings": True}),
    "llama 3": ("llama", {"rope_parameters": {**LLAMA_3, "rope_theta": 500.0, "original_max_position_embeddings": 16}}),
    "llama, linear": ("llama", {"rope_parameters": {"rope_type": "linear", "rope_theta": 10000.0, "factor": 4.0}}),
    "qwen2": ("qwen2", {}),
    "qwen3, YaRN": ("qwen3", {"rope_parameters": YARN, "max_position_embeddings": 16}),
    "qwen3": ("qwen3", {"tie_word_embeddings": True}),
    "smollm3": ("smollm3", {"tie_word_embeddings": True, "num_hidden_layers": 5}),
    "olmo2": ("olmo2", {}),
    "granitemoe": ("granitemoe", {"num_local_experts": 4, "embedding_multiplier": 3.0, "residual_multiplier": 0.5}),
}
KEYS_OF_16_BITS = 0.01
"""How far scores, which deviate by 2, lie from transformers' on average: llama.cpp keeps keys and values so."""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.fixture(scope="module")
def tiny(quiet: None, tokenizer: PreTrainedTokenizerFast, tmp_path_factory: pytest.TempPathFactory) -> TinyModel:
    """Wide enough for blocks of Q8_0, in three files."""
    model = build_model("llama", len(tokenizer), hidden_size=64, intermediate_size=96, head_dim=16)
    directory = tmp_path_factory.mktemp("tiny")
    tokenizer.save_pretrained(directory)
    model.to(torch.bfloat16).save_pretrained(directory, max_shard_size="100KB")
    assert len(list(directory.glob("*.safetensors"))) > 1
    return TinyModel(model, directory)


@pytest.fixture
def copy(tiny: TinyModel, tmp_path: Path) -> Path:
    """To be spoilt."""
    return Path(shutil.copytree(tiny.directory, tmp_path / "copy"))


def found(name: str) -> GgufModel:
    model = find(name)
    assert model is not None
    return model


def runtime(model: GgufModel) -> GgufRuntime:
    """Without a process to ask for devices."""
    return GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter)


def span_file(model: GgufModel, layers: range) -> bytes:
    file, lease = runtime(model).span_file(layers)
    assert lease is not None
    lease.close()
    return file.path.read_bytes()


def refusal(error: type[DsdError], name: str) -> str:
    with pytest.raises(error) as caught:
        find(name)
    message = str(caught.value)
    assert "\n" not in message
    assert ";" in message
    return message


# -- weights -------------------------------------------------------------------------------------------------------------


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("family", FAMILIES)
def test_converted_spans_give_the_logits_of_transformers(
    quiet: None, tokenizer: PreTrainedTokenizerFast, tmp_path: Path, family: str
) -> None:
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    name, settings = FAMILIES[family]
    model = build_model(name, len(tokenizer), **settings)
    with torch.no_grad():
        for parameter_name, parameter in model.named_parameters():
            if parameter_name.endswith(("bias", "norm.weight")):  # which begin as zeros and ones
                parameter.add_(torch.randn_like(parameter) * 0.2)
    saved = save(model, tokenizer, tmp_path / "model")
    tokens = np.arange(40) * 7 % len(tokenizer)
    with torch.no_grad():
        expected = model(torch.tensor(tokens[None])).logits[0].numpy()
    nodes, output = np.arange(1, len(tokens) + 1), Output(None, None)
    converted = runtime(found(f"{saved.directory}:F32"))
    count = converted.shape.num_layers
    border = next(layer for layer in range(1, count) if converted.cutter.allows(range(layer)))
    for layers in (range(border), range(border, count)):
        span = converted.load(layers)
        memory, asked = span.reserve(len(tokens) + 1), range(len(tokens)) if span.ends else ()
        output = compute_alone(span, TreeRows(memory, nodes, nodes - 1, nodes - 1, (), tokens, output.hidden, asked))
        memory.close()
        span.close()
    assert output.scores is not None
    assert np.abs(output.scores - expected).mean() < KEYS_OF_16_BITS


def test_quantisation_matches_the_gguf_package_byte_for_byte() -> None:
    weights = np.random.default_rng(3).standard_normal((64, 96), np.float32) ** 5
    weights[3], weights[4] = 0, np.arange(96) - 48.0
    for kind in (F32, F16, Q8_0):
        expected = gguf.quants.quantize(weights, gguf.GGMLQuantizationType(kind))
        assert to_type(weights, kind) == expected.tobytes()


def test_every_float_dtype_of_a_checkpoint_is_decoded() -> None:
    weights = torch.randn(100)
    for dtype, name in ((torch.bfloat16, "BF16"), (torch.float16, "F16"), (torch.float32, "F32"), (torch.float64, "F64")):
        stored = weights.to(dtype)
        read = to_floats(stored.view(torch.uint8).numpy().tobytes(), name)
        np.testing.assert_array_equal(read, stored.float().numpy())


def test_converted_bytes_do_not_depend_on_the_chunk_size(tiny: TinyModel, monkeypatch: pytest.MonkeyPatch) -> None:
    model = found(f"{tiny.directory}:Q8_0")
    whole = {name: b"".join(model.weights.pieces(name)) for name in model.weights.tensors}
    monkeypatch.setattr("dsd_engine.weights.gguf.weights.PIECE_BYTES", 777)
    monkeypatch.setattr("dsd_engine.weights.gguf.conversion.file.CONVERTED_ELEMENTS", 3000)
    again = found(f"{tiny.directory}:q8_0")
    for name, tensor in again.weights.tensors.items():
        assert len(whole[name]) == tensor.nbytes
        assert b"".join(again.weights.pieces(name)) == whole[name], name
        assert again.weights.sample(name, 500) == whole[name][:500]


# -- names ---------------------------------------------------------------------------------------------------------------


def test_each_quantisation_has_its_own_manifest_and_unsupported_ones_are_refused(tiny: TinyModel) -> None:
    assert find(str(tiny.directory)) is None, "torch serves it"
    shapes = {found(f"{tiny.directory}:{quantisation}").shape for quantisation in ("Q8_0", "F16", "F32")}
    assert len({shape.manifest_hash for shape in shapes}) == 3
    message = refusal(ModelNotFound, f"{tiny.directory}:Q4_K_M")
    assert message.endswith("has no Q4_K_M; its safetensors can be quantised to Q8_0, F16 or F32")


def test_converting_from_the_hub_fetches_only_the_span_and_matches_a_local_conversion(
    tiny: TinyModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dsd_engine.weights.hub.remote_file.SMALL_GAP", 0)
    local = found(f"{tiny.directory}:Q8_0")
    expected = span_file(local, range(1, 2))
    with serving(tiny.directory, tmp_path / "other home", monkeypatch) as hub:
        model = found(f"{REPOSITORY}:Q8_0")
        assert model.shape == local.shape
        assert model.vocabulary_file().read_bytes() == local.vocabulary_file().read_bytes()
        hub.requests.clear()
        assert span_file(model, range(1, 2)) == expected
        asked = len(hub.requests)
        assert 0 < asked < 10
        assert not list(Path(constants.HF_HUB_CACHE).rglob("*.safetensors"))
        offline(hub, monkeypatch)
        assert span_file(found(f"{REPOSITORY}:Q8_0"), range(1, 2)) == expected
        assert "cannot be reached" in refusal(ModelNotFound, "smollm2")


def test_a_conversion_from_the_hub_states_the_bytes_that_it_downloads(tiny, tmp_path, monkeypatch):
    stored = (each for path in tiny.directory.glob("*.safetensors") for each in read_header(path).items())
    layer_bytes = sum(tensor.nbytes for name, tensor in stored if ".layers.1." in name)
    reports = []
    with serving(tiny.directory, tmp_path / "other home", monkeypatch):
        model = found(f"{REPOSITORY}:Q8_0")
        runtime = GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter)
        runtime.span_file(range(1, 2), lambda loaded, total: reports.append((loaded, total)))[1].close()
    stated = runtime.download_bytes(range(1, 2))
    assert reports[-1] == (stated, stated)
    assert stated == pytest.approx(layer_bytes, rel=0.01)  # Every span also has the final norm.


def offline(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    hub.status = 500


# -- tokenizers ----------------------------------------------------------------------------------------------------------


def build_steps(steps: str) -> pre_tokenizers.PreTokenizer:
    """Build the pre-tokenizer that PRE_TOKENIZERS describes."""
    *before, last = steps.split(", ")
    by_byte = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=before[-1:] == ["words"] or last == "words")
    if before[:1] == ["digits"]:
        return pre_tokenizers.Sequence([pre_tokenizers.Digits(individual_digits=True), by_byte])
    if before in ([], ["words"]):
        return by_byte
    return pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(steps.removesuffix(", bytes")), "isolated"), by_byte])


@pytest.fixture(params=PRE_TOKENIZERS, ids=PRE_TOKENIZERS.get)
def worded(request: pytest.FixtureRequest, copy: Path) -> tuple[Path, Tokenizer]:
    """A model with a tokenizer of each kind; one of them begins each text with a token."""
    normalizer, leaves_words, steps = request.param
    tokenizer = Tokenizer(models.BPE(ignore_merges=leaves_words))
    tokenizer.pre_tokenizer = build_steps(steps)
    tokenizer.decoder = decoders.ByteLevel()
    if normalizer:
        tokenizer.normalizer = normalizers.NFC()
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    trainer = trainers.BpeTrainer(vocab_size=312, special_tokens=[END, "<s>"], initial_alphabet=letters, show_progress=False)
    tokenizer.train_from_iterator([*TEXT, "11 222 1234 it's IT'S\n\n  \n"] * 3, trainer)
    if leaves_words:
        tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END, bos_token="<s>")
    wrapped.chat_template = "{{ messages[0].content }}"
    wrapped.save_pretrained(copy)
    return copy, tokenizer


@pytest.mark.sampled("gguf")
def test_the_converted_tokenizer_matches_the_original(worded: tuple[Path, Tokenizer]) -> None:
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    directory, theirs = worded
    ours = found(f"{directory}:F32").tokenizer()
    assert ours.get_vocab() == theirs.get_vocab()
    assert ours.chat_template == "{{ messages[0].content }}"
    draw = random.Random(5)
    parts = [*" \t\n\r012'sStT.,!?-_<>|é日🙂²ßİ\u0301\u00a0", "the", " quick", " 1234", "it's", END, "<s>"]
    for _ in range(300):
        text = "".join(draw.choices(parts, k=draw.randrange(20)))
        assert ours.encode(text) == theirs.encode(text).ids, repr(text)


@pytest.mark.faults("gguf")
def test_conversion_keeps_the_end_tokens_and_sampling_defaults(copy: Path, tokenizer: PreTrainedTokenizerFast) -> None:
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    advice = {"eos_token_id": [0, 5], "do_sample": True, "temperature": 0.5, "top_k": 20}
    (copy / "generation_config.json").write_text(json.dumps(advice))
    model = found(f"{copy}:Q8_0")
    assert model.tokenizer().eos_token_id == tokenizer.eos_token_id
    assert {**model.generation_settings()} == advice


# -- bad input -----------------------------------------------------------------------------------------------------------


def change(path: Path, **settings: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))


UNIGRAM = {"type": "Unigram", "vocab": [["a", 0.0]]}
SPLIT = {"type": "Split", "pattern": {"String": "x"}, "behavior": "Isolated", "invert": False}


@pytest.mark.parametrize(
    ("file", "settings", "error", "message"),
    [
        ("config.json", {"model_type": "phi3"}, UnsupportedModel, "the architecture 'phi3' is not converted, only plain llama"),
        ("config.json", {"model_type": "smollm3", "no_rope_layers": [1, 0, 1, 0]}, UnsupportedModel, "no_rope_layers pattern"),
        ("config.json", {"hidden_act": "gelu"}, UnsupportedModel, "the activation function gelu is not converted"),
        ("config.json", {"rope_parameters": {"rope_type": "dynamic"}}, UnsupportedModel, "the RoPE type 'dynamic'"),
        ("config.json", {"rope_parameters": YARN | {"beta_fast": 8}}, UnsupportedModel, "the RoPE setting beta_fast"),
        ("config.json", {"rope_parameters": {"rope_type": "yarn"}}, InvalidWeights, "its factor is missing"),
        ("config.json", {"num_hidden_layers": "4"}, InvalidWeights, "its num_hidden_layers is not an integer from 1 to"),
        ("config.json", {"num_hidden_layers": 5}, InvalidWeights, "it has weights of 4 layers, and should have 5"),
        ("config.json", {"num_attention_heads": 8}, InvalidWeights, "attn_q.weight has 64 rows, and should have 128"),
        ("config.json", {"vocab_size": 100}, InvalidWeights, "and an embedding of 100 rows"),
        ("tokenizer.json", {"model": UNIGRAM}, UnsupportedModel, "a tokenizer of the kind Unigram is not converted"),
        ("tokenizer.json", {"pre_tokenizer": SPLIT}, UnsupportedModel, "an unknown pre-tokenizer"),
        ("tokenizer.json", {"model": {"type": "BPE"}}, InvalidWeights, "the tokenizer of .* cannot be read"),
    ],
)
def test_an_unsupported_or_inconsistent_checkpoint_is_refused(
    copy: Path, file: str, settings: dict[str, Any], error: type[DsdError], message: str
) -> None:
    change(copy / file, **settings)
    with pytest.raises(error, match=message):
        find(f"{copy}:Q8_0")
    refusal(error, f"{copy}:Q8_0")


JUNK = (None, True, -1, 0, 1 << 40, 1e300, float("nan"), "x", "\ud800", [], [[]], {}, {"type": "x"}, {"a": {}})


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("file", ["config.json", "tokenizer.json", "tokenizer_config.json", "generation_config.json"])
def test_junk_in_any_config_field_is_accepted_or_refused_in_one_line(copy: Path, file: str) -> None:
    path, refusals = copy / file, []
    sound = json.loads(path.read_text())
    places = [(sound, key) for key in sound] + [(sound["model"], key) for key in sound.get("model", ())]
    for holder, key in places:
        kept = holder[key]
        for junk in JUNK:
            holder[key] = junk
            path.write_text(json.dumps(sound))
            try:
                find(f"{copy}:Q8_0")
            except DsdError as error:
                refusals.append(str(error))
        holder[key] = kept
    assert refusals or file == "generation_config.json"
    assert not [message for message in refusals if "\n" in message or ";" not in message]


def test_integer_weights_are_refused(copy: Path) -> None:
    path = max(copy.glob("*.safetensors"))
    content = path.read_bytes()
    path.write_bytes(content.replace(b'"BF16"', b'"I16" ', 1))
    assert "as I16, which is not converted; choose" in refusal(UnsupportedModel, f"{copy}:Q8_0")


def test_a_truncated_checkpoint_is_refused(copy: Path) -> None:
    path = max(copy.glob("*.safetensors"))
    path.write_bytes(path.read_bytes()[:-100])
    assert "it ends inside the tensor" in refusal(InvalidWeights, f"{copy}:Q8_0")


def test_a_flipped_bit_is_found_before_anything_is_served(copy: Path) -> None:
    write_checksums(copy)
    path = min(copy.glob("*.safetensors"))
    path.write_bytes(path.read_bytes()[:-1] + b"x")
    with pytest.raises(InvalidWeights, match=f"{path.name} is damaged: its SHA-256 is"):
        span_file(found(f"{copy}:Q8_0"), range(LAYERS))


def test_a_full_disk_during_conversion_raises_storage_full(tiny: TinyModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10, 10, 0))  # type: ignore[attr-defined]
    with pytest.raises(StorageFull, match=r"layers 0:4 cannot be stored in .* free disk space there"):
        span_file(found(f"{tiny.directory}:Q8_0"), range(LAYERS))


@pytest.mark.faults("gguf")
def test_concurrent_conversions_share_one_span_file_and_import_no_torch(tiny: TinyModel, home: Path) -> None:
    program = f"""if True:
        import sys
        from dsd_engine.llama_cpp.runtime import GgufRuntime
        from dsd_engine.llama_cpp.source import find
        from dsd_engine.llama_cpp.native.devices import CPU, Device
        model = find({f"{tiny.directory}:Q8_0"!r})
        file, lease = GgufRuntime(Device("cpu", "", CPU, 0, 0, 0), model.shape, model.weights, model.cutter).span_file(range(4))
        print(file.path, {{"torch", "transformers"}} & set(sys.modules))
    """
    options: Any = {"stdout": subprocess.PIPE, "text": True, "env": {"HF_HOME": str(home)}}
    with ExitStack() as cleanup:
        processes = [cleanup.enter_context(spawn([sys.executable, "-c", program], **options)) for _ in range(2)]
        said = {process.communicate()[0] for process in processes}
    assert [process.returncode for process in processes] == [0, 0]
    [line] = said
    path = Path(line.removesuffix(" set()\n"))
    assert path.read_bytes() == span_file(found(f"{tiny.directory}:Q8_0"), range(4))

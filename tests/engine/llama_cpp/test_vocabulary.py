"""The GGUF tokenizer against that of transformers, and its handling of invalid files and crashed workers."""

import gc
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest
from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from dsd_core.errors import ModelNotFound, PeerLost, UsageError
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.tokenizer.vocabulary import Vocabulary, generation_settings, load_vocabulary
from dsd_engine.llama_cpp.tokenizer.vocabulary_process import MAX_SHARED_BYTES
from dsd_engine.model.tokenizer import vocabulary_hash
from tests.conftest import build_tokenizer

NORMAL, UNKNOWN, CONTROL, UNUSED, BYTE = (
    gguf.TokenType.NORMAL, gguf.TokenType.UNKNOWN, gguf.TokenType.CONTROL, gguf.TokenType.UNUSED, gguf.TokenType.BYTE,
)  # fmt: skip
QWEN_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
TEMPLATE = "{{ bos_token }}{% for message in messages %}{{ message.role }}: {{ message.content }}{{ eos_token }}{% endfor %}"
PADDING = 5
CHAT = [{"role": "user", "content": "the fox"}]
TEXTS = [
    "",
    " ",
    "the quick brown fox",
    "  two  spaces ",
    "naïve café, 日本語 🙂🚀",
    "line\n\n\tline\r\n",
    "\0",
    "don't 1234 ½",
]
WORDS = ["▁the", "▁quick", "▁brown", "▁fox", "▁jumps", "▁over", "▁lazy", "▁dog"]


def write(path: Path, tokens: Sequence[str], types: Sequence[int], model: str = "gpt2", **keys: Any) -> Path:
    """A file of metadata alone. Further keys are what the writer has a method to add for."""
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_tokenizer_model(model)
    writer.add_token_list(tokens)
    writer.add_token_types(types)
    for key, value in keys.items():
        getattr(writer, f"add_{key}")(*(value if isinstance(value, tuple) else (value,)))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
    return path


def write_bytes_bpe(path: Path, tokenizer: PreTrainedTokenizerFast, **keys: Any) -> Path:
    """With some rows for which the tokenizer has no tokens, as files have them."""
    numbers = tokenizer.get_vocab()
    control = tokenizer.get_added_vocab()
    tokens = sorted(numbers, key=numbers.__getitem__)
    types = [CONTROL if token in control else NORMAL for token in tokens] + [UNUSED] * PADDING
    tokens += [f"[PAD{len(numbers) + extra}]" for extra in range(PADDING)]
    merges = [" ".join(merge) for merge in json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"]]
    return write(path, tokens, types, **{"tokenizer_pre": "gpt-2", "token_merges": merges, **keys})


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("vocabularies")


Pair = tuple[Vocabulary, PreTrainedTokenizerFast]
"""Ours, and transformers' of the same model."""


@pytest.fixture(scope="module")
def qwen(folder: Path) -> Pair:
    """Bytes and their merges, with accents composed, and all that a file may advise."""
    theirs = build_tokenizer()
    theirs.add_special_tokens({"additional_special_tokens": ["<|start|>", "<|message|>"]})  # which llama.cpp finds anywhere
    theirs.backend_tokenizer.normalizer = normalizers.NFC()
    words = pre_tokenizers.Split(Regex(QWEN_WORDS), "isolated")
    by_byte = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    theirs.backend_tokenizer.pre_tokenizer = pre_tokenizers.Sequence([words, by_byte])
    keys = {"chat_template": TEMPLATE, "sampling_temp": 0.6, "sampling_top_k": 20, "sampling_penalty_repeat": 1.5}
    path = write_bytes_bpe(folder / "bytes.gguf", theirs, tokenizer_pre="qwen2", eos_token_id=theirs.eos_token_id, **keys)
    return load_vocabulary(path), theirs


@pytest.fixture(scope="module")
def sentencepiece(folder: Path) -> Pair:
    """Pieces of words, with a space before each text and bytes for what has no piece."""
    pieces = {word[start:stop] for word in WORDS for start in range(len(word)) for stop in range(start + 1, len(word) + 1)}
    named = {"<unk>": UNKNOWN, "<s>": CONTROL, "</s>": CONTROL, **{f"<0x{byte:02X}>": BYTE for byte in range(256)}}
    tokens = [*named, *sorted(pieces, key=lambda piece: (len(piece), piece))]
    merges = [(token[:cut], token[cut:]) for token in tokens[len(named) :] for cut in range(1, len(token))]
    numbers = {token: number for number, token in enumerate(tokens)}
    theirs = Tokenizer(models.BPE(numbers, merges, byte_fallback=True, unk_token="<unk>", fuse_unk=True))
    theirs.add_special_tokens([AddedToken(token, normalized=False) for token in list(named)[:3]])
    theirs.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    theirs.decoder = decoders.Sequence(steps)
    theirs.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    types = [named.get(token, NORMAL) for token in tokens]
    scores = [-float(number) for number in range(len(tokens))]
    path = write(folder / "pieces.gguf", tokens, types, model="llama", token_scores=scores)
    names = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>"}
    return load_vocabulary(path), PreTrainedTokenizerFast(tokenizer_object=theirs, clean_up_tokenization_spaces=False, **names)


@pytest.fixture(params=["qwen", "sentencepiece"])
def pair(request: pytest.FixtureRequest) -> Pair:
    found: Pair = request.getfixturevalue(request.param)
    return found


def test_the_vocabulary_and_special_tokens_match_transformers(pair: Pair) -> None:
    ours, theirs = pair
    assert vocabulary_hash(ours) == vocabulary_hash(theirs)  # type: ignore[arg-type]
    assert ours.get_vocab() == theirs.get_vocab()
    assert len(ours) == len(theirs)
    assert ours.eos_token_id == theirs.eos_token_id
    assert ours.all_special_ids == sorted(theirs.all_special_ids)


def test_encoding_matches_transformers(pair: Pair) -> None:
    ours, theirs = pair
    draw = random.Random(7)
    control = theirs.all_special_tokens
    letters = [*" ethoxquick'1", "é", "\u0301", "🙂", "\n", *control]
    texts = TEXTS + ["".join(draw.choices(letters, k=9)) for _ in range(100)]
    for text in texts:
        for options in ({}, {"add_special_tokens": False}, {"split_special_tokens": True}):
            assert ours.encode(text, **options) == theirs.encode(text, **options), (text, options)
    for text in TEXTS:
        assert ours.decode(ours.encode(text, add_special_tokens=False)) == text


def test_decoding_matches_transformers(pair: Pair) -> None:
    """This includes incomplete UTF-8 sequences."""
    ours, theirs = pair
    draw = random.Random(7)
    answers = [[draw.randrange(len(theirs) + 3) for _ in range(draw.randrange(9))] for _ in range(500)]
    halves = theirs.encode("é日🙂", add_special_tokens=False)
    answers += [draw.choices(halves, k=draw.randrange(9)) for _ in range(500)]
    for answer in answers:
        assert ours.decode(answer) == theirs.decode(answer)
        assert ours.decode(answer, skip_special_tokens=True) == theirs.decode(answer, skip_special_tokens=True)
    assert ours.batch_decode(answers[:9]) == theirs.batch_decode(answers[:9])


def test_bos_is_added_even_if_the_text_starts_with_it(sentencepiece: Pair) -> None:
    ours, theirs = sentencepiece
    assert ours.encode("<s>the fox")[:2] == theirs.encode("<s>the fox")[:2] == [1, 1]


def test_the_chat_template_renders_as_in_transformers(qwen: Pair) -> None:
    ours, theirs = qwen
    assert ours.chat_template == TEMPLATE
    expected = theirs.apply_chat_template(CHAT, chat_template=TEMPLATE, tokenize=False)
    assert ours.apply_chat_template(CHAT, tokenize=False, add_generation_prompt=True) == expected
    assert ours.apply_chat_template(CHAT, tokenize=True) == theirs.encode(expected)


def test_a_missing_chat_template_is_a_usage_error(sentencepiece: Pair) -> None:
    assert sentencepiece[0].chat_template is None
    with pytest.raises(UsageError, match="the model has no chat template; write the whole prompt yourself"):
        sentencepiece[0].apply_chat_template(CHAT)


def test_generation_settings_are_read_from_the_file(folder: Path, qwen: Pair, sentencepiece: Pair) -> None:
    settings = generation_settings(folder / "bytes.gguf")
    sampling = {"do_sample": True, "temperature": 0.6, "top_k": 20, "repetition_penalty": 1.5}
    assert settings == {"eos_token_id": [qwen[0].eos_token_id], **sampling}
    assert generation_settings(folder / "pieces.gguf") == {"eos_token_id": [2]}


def test_encoding_is_thread_safe(qwen: Pair) -> None:
    ours, _ = qwen
    texts = [f"{number} foxes" for number in range(50)]
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(ours.encode, texts)) == [ours.encode(text) for text in texts]


# -- processes -----------------------------------------------------------------------------------------------------------


def worker_of(vocabulary: Vocabulary) -> WorkerProcess:
    worker = vocabulary._process._worker
    assert worker
    return worker


def test_a_killed_process_is_replaced(qwen: Pair) -> None:
    ours, theirs = qwen
    os.kill(worker_of(ours).pid, signal.SIGKILL)
    assert ours.encode("the fox") == theirs.encode("the fox")


@pytest.mark.faults("gguf")
def test_closing_ends_all_workers_and_encoding_starts_a_new_one(qwen: Pair) -> None:
    ours, theirs = qwen
    long = "the fox " * MAX_SHARED_BYTES
    assert ours.encode(long) == theirs.encode(long)
    workers = list(ours._process._running)
    ours.close()
    assert [worker.ended for worker in workers] == [True, True]
    assert ours.encode("the fox") == theirs.encode("the fox")


@pytest.mark.faults("gguf")
def test_a_stuck_long_text_does_not_block_a_short_one_and_is_interrupted_by_close(qwen: Pair) -> None:
    ours, theirs = qwen
    long = "the fox " * MAX_SHARED_BYTES
    ours.encode(long)
    stopped = ours._process._spare
    os.kill(stopped.pid, signal.SIGSTOP)
    with ThreadPoolExecutor(1) as thread:
        stuck = thread.submit(ours.encode, long)
        while not stopped._lock.locked():  # Before its request has begun, `close` would only make it start another worker.
            time.sleep(0.001)
        assert ours.encode("the fox") == theirs.encode("the fox")
        assert not stuck.done()
        ours.close()
        with pytest.raises(PeerLost, match="the tokenizer was closed"):
            stuck.result(timeout=30)
    assert ours.encode("the fox") == theirs.encode("the fox")


@pytest.mark.faults("gguf")
def test_a_llama_cpp_abort_becomes_an_error_in_the_client(folder: Path, tokenizer: PreTrainedTokenizerFast) -> None:
    """Two aborts: adding a BOS token that the file does not define, and loading a vocabulary with a duplicate token."""
    path = write_bytes_bpe(folder / "nameless.gguf", tokenizer, add_bos_token=True, tokenizer_pre="glm4")
    vocabulary = load_vocabulary(path)
    with pytest.raises(UsageError, match=r"^the text cannot be turned into tokens \(.*GGML_ASSERT.*\); shorten it"):
        vocabulary.encode("the fox")
    assert vocabulary.decode(vocabulary.encode("the fox", add_special_tokens=False)) == "the fox"
    process = worker_of(vocabulary)
    assert not process.ended
    del vocabulary
    gc.collect()
    assert process.ended, "nobody uses it any more"
    write(path, ["a", "a"], [NORMAL, NORMAL], token_merges=["a a"])
    with pytest.raises(ModelNotFound, match=r"nameless.gguf has no usable tokenizer \(.*GGML_ASSERT.*\); take another file"):
        load_vocabulary(path)


# -- files ---------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def worker() -> Iterator[WorkerProcess]:
    started = WorkerProcess.start()
    yield started
    started.close()


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda path: write(path, ["a"], [NORMAL], model="none"), "its tokenizer.ggml.model is none"),
        (lambda path: write(path, ["a"], [NORMAL], model="unheard-of"), "unknown tokenizer: 'unheard-of'"),
        (lambda path: write(path, ["a"], [NORMAL]), "cannot find tokenizer merges"),
        (lambda path: write_without_tokenizer(path), "key not found in model: tokenizer.ggml.model"),
        (lambda path: path.write_bytes(path.read_bytes()[:2000]), "failed to read"),
        (lambda path: path.write_text("no model"), "invalid magic"),
        (lambda path: path.unlink(), "No such file"),
    ],
)
def test_a_file_without_a_usable_tokenizer_is_refused_in_one_line(
    spoil: Callable[[Path], object], reason: str, worker: WorkerProcess, tokenizer: PreTrainedTokenizerFast, tmp_path: Path
) -> None:
    path = write_bytes_bpe(tmp_path / "spoilt.gguf", tokenizer)
    spoil(path)
    with pytest.raises(
        ModelNotFound, match=r"spoilt.gguf has no usable tokenizer \(.*\); take another file of the model$"
    ) as raised:
        worker.ask("vocabulary", path=str(path), keys=[])
    assert reason in str(raised.value)
    assert "\n" not in str(raised.value)


def write_without_tokenizer(path: Path) -> None:
    writer = gguf.GGUFWriter(path, "llama")
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()


def test_the_vocabulary_loads_from_the_first_shard_alone(
    worker: WorkerProcess, folder: Path, tokenizer: PreTrainedTokenizerFast
) -> None:
    path = write_bytes_bpe(folder / "part-00001-of-00003.gguf", tokenizer, uint16=("split.count", 3))
    assert len(worker.ask("vocabulary", path=str(path), keys=[]).arrays[0]) == len(tokenizer) + PADDING


def test_a_long_run_of_one_character_does_not_crash_the_tokenizer(
    worker: WorkerProcess, folder: Path, tokenizer: PreTrainedTokenizerFast
) -> None:
    """This pre-tokenizer splits text with std::regex."""
    path = write_bytes_bpe(folder / "regex.gguf", tokenizer, tokenizer_pre="deepseek-llm")
    worker.ask("vocabulary", path=str(path), keys=[])
    text = np.full(60_000, ord("x"), np.uint8)
    reply = worker.ask("tokenize", np.array([len(text)]), text, add_special=False, parse_special=True)
    assert reply.arrays[1].tolist() == tokenizer.encode("x") * len(text)


def test_neither_torch_nor_transformers_is_imported() -> None:
    program = (
        "import sys, dsd_engine.llama_cpp.tokenizer.vocabulary;"
        "print({'torch', 'transformers', 'tokenizers'} & set(sys.modules))"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout == "set()\n"

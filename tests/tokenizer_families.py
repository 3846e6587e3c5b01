"""Tiny random models for each tokenizer family and backend. Import the fixture `family_model` to run a test on all four."""

from functools import cache
from pathlib import Path

import gguf
import pytest
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from tests.conftest import TinyModel, build_model, build_tokenizer, save
from tests.engine.weights.gguf.twin import Twin

FAMILIES = ("bpe-safetensors", "bpe-gguf", "sentencepiece-safetensors", "sentencepiece-gguf")
TEMPLATE = "{{ bos_token }}{% for m in messages %}[{{ m.role }}] {{ m.content }}{{ eos_token }}{% endfor %}[assistant]"
WORDS = ("▁the", "▁quick", "▁fox", "▁name", '▁{"', '":', '",', '"}', '▁"', "▁[", "▁true", "é")
SPECIAL = ("<unk>", "<s>", "</s>")


def build_sentencepiece(*, legacy: bool = True) -> PreTrainedTokenizerFast:
    """Build a tokenizer like Llama 2's, with BOS, a leading space and byte fallback. Newer files use Metaspace."""
    pieces = {word[start:stop] for word in WORDS for start in range(len(word)) for stop in range(start + 1, len(word) + 1)}
    ordered = sorted(pieces, key=lambda piece: (len(piece), piece))
    tokens = [*SPECIAL, *(f"<0x{byte:02X}>" for byte in range(256)), *ordered]
    merges = [(piece[:cut], piece[cut:]) for piece in ordered for cut in range(1, len(piece))]
    ids = {token: number for number, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(ids, merges, byte_fallback=True, unk_token="<unk>", fuse_unk=True))
    tokenizer.add_special_tokens([AddedToken(token, normalized=False) for token in SPECIAL])
    if legacy:
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    else:
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    tokenizer.decoder = decoders.Sequence(steps)
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token="<unk>", bos_token="<s>", eos_token="</s>")


@cache
def build_family(family: str, directory: Path, template: str = TEMPLATE) -> TinyModel:
    """Save a four-layer Llama of one of FAMILIES, with this chat template, below `directory`."""
    is_bpe = family.startswith("bpe")
    tokenizer = build_tokenizer() if is_bpe else build_sentencepiece()
    tokenizer.chat_template = template
    ids = {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    model = build_model("llama", 384, max_position_embeddings=2048, **ids)
    saved = save(model, tokenizer, directory / family)
    file = directory / f"{family}.gguf"
    if family.endswith("safetensors"):
        return saved
    if is_bpe:
        return Twin.of(saved, file)
    # Our converter writes BPE vocabularies only, so take its weights and replace the vocabulary.
    weights = Twin.of(save(model, build_tokenizer(), directory / "weights"), directory / "weights.gguf")
    _write_with_sentencepiece(weights.file, tokenizer, model.config.vocab_size, file)
    return Twin(model, saved.directory, file)


def _write_with_sentencepiece(source: Path, tokenizer: PreTrainedTokenizerFast, rows: int, file: Path) -> None:
    reader, writer, kind = gguf.GGUFReader(source), gguf.GGUFWriter(file, "llama"), gguf.TokenType
    for key, field in reader.fields.items():
        if key.startswith("llama."):
            writer.add_key_value(key, field.contents(), field.types[0])
    tokens = tokenizer.convert_ids_to_tokens(list(range(len(tokenizer))))
    kinds = [kind.UNKNOWN, kind.CONTROL, kind.CONTROL, *[kind.BYTE] * 256]
    writer.add_tokenizer_model("llama")
    writer.add_token_list([*tokens, *(f"[PAD{row}]" for row in range(len(tokens), rows))])
    writer.add_token_types(kinds + [kind.NORMAL] * (len(tokens) - len(kinds)) + [kind.UNUSED] * (rows - len(tokens)))
    writer.add_token_scores([-float(row) for row in range(rows)])
    writer.add_chat_template(tokenizer.chat_template)
    for tensor in reader.tensors:
        writer.add_tensor(tensor.name, tensor.data)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


@pytest.fixture(scope="session", params=FAMILIES)
def family_model(request: pytest.FixtureRequest, quiet: None, tmp_path_factory: pytest.TempPathFactory) -> TinyModel:
    return build_family(request.param, tmp_path_factory.getbasetemp() / "families")

"""Rewrite DSD's conversion of a BERT model as llama.cpp's converter writes it: with a WordPiece vocabulary."""

import json
from pathlib import Path

import gguf

from dsd_engine.weights.gguf.embedding_file import TOKENIZER_JSON

SPECIAL_TOKENS = {"unknown": "[UNK]", "bos": "[CLS]", "seperator": "[SEP]", "padding": "[PAD]"}
"""The tokens of GGUF's keys, in GGUF's spelling."""


def write_portable(converted: Path, path: Path) -> None:
    reader, writer = gguf.GGUFReader(converted), gguf.GGUFWriter(path, "bert")
    for key, field in reader.fields.items():
        if key.startswith("bert.") or key == "tokenizer.ggml.token_type_count":
            writer.add_key_value(key, field.contents(), field.types[0])
    vocabulary: dict[str, int] = json.loads(reader.fields[TOKENIZER_JSON].contents())["model"]["vocab"]
    tokens = sorted(vocabulary, key=vocabulary.__getitem__)
    is_control = [token in SPECIAL_TOKENS.values() for token in tokens]
    pieces = [token[2:] if token.startswith("##") else f"▁{token}" for token in tokens]
    writer.add_tokenizer_model("bert")
    writer.add_token_list([tokens[at] if control else pieces[at] for at, control in enumerate(is_control)])
    writer.add_token_types([gguf.TokenType.CONTROL if control else gguf.TokenType.NORMAL for control in is_control])
    for name, token in SPECIAL_TOKENS.items():
        writer.add_uint32(f"tokenizer.ggml.{name}_token_id", vocabulary[token])
    for tensor in reader.tensors:
        writer.add_tensor(tensor.name, tensor.data, raw_dtype=tensor.tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()

"""Writes a Llama in bf16 as a Hugging Face checkpoint, with one file for each layer, so that little memory is needed."""

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from pathlib import Path

import torch
from safetensors.torch import save_file
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

from testbed.emulation.bigram_models.logits import LAYER_DEVIATION, LIKELY_DEVIATION, LIKELY_TOKENS
from testbed.emulation.virtual_gpu.hollow_model import HollowModel
from testbed.emulation.virtual_gpu.vocabulary import Vocabulary

DTYPE = torch.bfloat16


@dataclass(frozen=True, slots=True)
class Checkpoint:
    shape: HollowModel
    embedding_deviation: float
    """A layer of an 8B adds about 1 to the hidden states."""
    read_channels: int
    """The LM head reads only so many channels. Models that agree in this and in the deviation predict each other's tokens."""
    query_gain: float = 1.0
    """A gain above 1 makes attention sharper, so that a token depends on single tokens of its context."""

    @property
    def table_bytes(self) -> int:
        """The size of the embedding, which is also that of the LM head."""
        return self.shape.vocabulary.size * self.shape.width * DTYPE.itemsize

    @property
    def nbytes(self) -> int:
        layer_bytes = sum(map(prod, self._matrices().values())) * DTYPE.itemsize
        return self.shape.layers * layer_bytes + 2 * self.table_bytes

    def write(self, folder: Path, device: str) -> None:
        """Create `folder`. The random values are drawn on `device`."""
        folder.mkdir()
        files: dict[str, str] = {}
        for number, tensors in enumerate(self._shards(device)):
            file = folder / f"model-{number:05}.safetensors"
            save_file({name: tensor.to(DTYPE).cpu() for name, tensor in tensors.items()}, file, {"format": "pt"})
            os.utime(file, (0, 0))  # DSD keeps no hashes of a file that has just been written.
            files |= dict.fromkeys(tensors, file.name)
        (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
        (folder / "config.json").write_text(json.dumps(self._config()))
        _write_tokenizer(self.shape.vocabulary, folder)

    def _shards(self, device: str) -> Iterator[dict[str, torch.Tensor]]:
        random = torch.Generator(device).manual_seed(0)
        size, width, read = self.shape.vocabulary.size, self.shape.width, self.read_channels

        def normal(deviation: float, *shape: int) -> torch.Tensor:
            return torch.empty(shape, dtype=DTYPE, device=device).normal_(std=deviation, generator=random)

        # These two are drawn first, so that they do not depend on the model's size.
        head = normal(read**-0.5, size, read)
        embedding = normal(self.embedding_deviation, size, read)
        head[LIKELY_TOKENS] *= LIKELY_DEVIATION
        yield {"lm_head.weight": torch.nn.functional.pad(head, (0, width - read)), "model.norm.weight": torch.ones(width)}
        yield {"model.embed_tokens.weight": torch.cat([embedding, normal(self.embedding_deviation, size, width - read)], dim=1)}
        for layer in range(self.shape.layers):
            tensors = {name: normal(LAYER_DEVIATION, *shape) for name, shape in self._matrices().items()}
            tensors["self_attn.q_proj"] *= self.query_gain
            tensors |= {name: torch.ones(width) for name in ("input_layernorm", "post_attention_layernorm")}
            yield {f"model.layers.{layer}.{name}.weight": tensor for name, tensor in tensors.items()}

    def _matrices(self) -> dict[str, tuple[int, int]]:
        shape = self.shape
        queries, keys = shape.heads * shape.head_size, shape.kv_heads * shape.head_size
        return {
            "self_attn.q_proj": (queries, shape.width),
            "self_attn.k_proj": (keys, shape.width),
            "self_attn.v_proj": (keys, shape.width),
            "self_attn.o_proj": (shape.width, queries),
            "mlp.gate_proj": (shape.ffn_width, shape.width),
            "mlp.up_proj": (shape.ffn_width, shape.width),
            "mlp.down_proj": (shape.width, shape.ffn_width),
        }

    def _config(self) -> dict[str, object]:
        shape = self.shape
        bos, eos, *_ = shape.vocabulary.specials
        return {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "hidden_size": shape.width,
            "intermediate_size": shape.ffn_width,
            "num_hidden_layers": shape.layers,
            "num_attention_heads": shape.heads,
            "num_key_value_heads": shape.kv_heads,
            "head_dim": shape.head_size,
            "vocab_size": shape.vocabulary.size,
            "max_position_embeddings": shape.context,
            "rms_norm_eps": 1e-5,
            "rope_theta": 5e5,
            "tie_word_embeddings": False,
            "dtype": "bfloat16",
            "bos_token_id": bos,
            "eos_token_id": eos,
        }


def _write_tokenizer(vocabulary: Vocabulary, folder: Path) -> None:
    metadata = vocabulary.metadata()
    tokens, merges = metadata["tokenizer.ggml.tokens"], metadata["tokenizer.ggml.merges"]
    assert isinstance(tokens, list)
    assert isinstance(merges, list)
    ids = {token: number for number, token in enumerate(tokens)}
    pairs = [(left, right) for left, right in map(str.split, merges)]
    tokenizer = Tokenizer(models.BPE(ids, pairs))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(text, special=True) for text in vocabulary.specials.values()])
    tokenizer.save(str(folder / "tokenizer.json"))
    bos, eos, *_ = vocabulary.specials.values()
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": bos, "eos_token": eos}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings | {"chat_template": vocabulary.template}))

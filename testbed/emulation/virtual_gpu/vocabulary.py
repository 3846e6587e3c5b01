"""Generated BPE vocabularies of true size, with the control tokens and the chat format of a real family.

All other tokens are a space and up to four letters, so a text of N such words has N tokens.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import count, islice, product
from random import Random
from string import ascii_lowercase

import numpy as np

from dsd_engine.weights.gguf.format import Value
from testbed.emulation.random_gguf import CONTROL, NORMAL, byte_tokens

USER_DEFINED = 4
SPACE = "Ġ"
"""Byte-level BPE's spelling of a space."""

REASONING_TEMPLATE = r"""
{%- if tools %}
    {{- '<|im_start|>system\nCall these tools as <tool_call>\n{"name": ..., "arguments": ...}\n</tool_call>\n' }}
    {{- tools | tojson }}{{ '<|im_end|>\n' }}
{%- endif %}
{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\n' + (message.content or '').split('</think>')[-1] }}
    {%- for call in message.tool_calls or [] %}
        {{- '<tool_call>\n{"name": "' + call.function.name + '", "arguments": ' }}
        {{- call.function.arguments | tojson }}{{ '}\n</tool_call>' }}
    {%- endfor %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\n<think>\n' }}
    {%- if enable_thinking is false %}{{ '\n</think>\n\n' }}{% endif %}
{%- endif %}"""
"""The template drops reasoning from the history, as Qwen3's does, so each prompt departs from the cached answer before it."""

LLAMA_TEMPLATE = r"""
{{- bos_token }}
{%- if tools %}
    {{- '<|start_header_id|>system<|end_header_id|>\n\nCall these tools as {"name": ..., "parameters": ...}\n' }}
    {{- tools | tojson }}{{ '<|eot_id|>' }}
{%- endif %}
{%- for message in messages %}
    {{- '<|start_header_id|>' + message.role + '<|end_header_id|>\n\n' + (message.content or '') }}
    {%- for call in message.tool_calls or [] %}
        {{- '{"name": "' + call.function.name + '", "parameters": ' }}{{ call.function.arguments | tojson }}{{ '}' }}
    {%- endfor %}
    {{- '<|eot_id|>' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|start_header_id|>assistant<|end_header_id|>\n\n' }}{% endif %}"""


@dataclass(frozen=True, slots=True)
class Vocabulary:
    size: int
    pre_tokenizer: str
    specials: Mapping[int, str]
    """The special tokens by id, starting with BOS and EOS. DSD chooses a drafter by them."""
    template: str

    def metadata(self) -> dict[str, Value]:
        tokens = byte_tokens()
        merged = list(islice(_all_words(), self.size - len(tokens) - len(self.specials)))
        tokens += merged
        types = np.full(self.size, NORMAL, np.int32)
        for token, text in sorted(self.specials.items()):
            tokens.insert(token, text)
            types[token] = CONTROL if text.startswith("<|") else USER_DEFINED
        bos, eos, *_ = self.specials
        values: dict[str, Value] = {
            "model": "gpt2",
            "pre": self.pre_tokenizer,
            "tokens": tokens,
            "token_type": types,
            "merges": [f"{word[:-1]} {word[-1]}" for word in merged],
            "bos_token_id": bos,
            "eos_token_id": eos,
        }
        return {f"tokenizer.ggml.{key}": value for key, value in values.items()} | {"tokenizer.chat_template": self.template}


def words(tokens: int, seed: int | str = 0) -> str:
    """Return a random text that has this many tokens in every vocabulary."""
    random = Random(seed)
    return "".join(" " + "".join(random.choices(ascii_lowercase, k=3)) for _ in range(tokens))


def _all_words() -> Iterator[str]:
    for length in count(1):
        for letters in product(ascii_lowercase, repeat=length):
            yield SPACE + "".join(letters)


def _like_qwen(size: int, first_special: int) -> Vocabulary:
    offsets = {
        0: "<|endoftext|>", 2: "<|im_end|>", 1: "<|im_start|>",
        14: "<tool_call>", 15: "</tool_call>", 24: "<think>", 25: "</think>",
    }  # fmt: skip
    return Vocabulary(size, "qwen2", {first_special + offset: text for offset, text in offsets.items()}, REASONING_TEMPLATE)


QWEN3 = _like_qwen(151_936, 151_643)
QWEN35 = _like_qwen(248_320, 248_044)
SMOLLM2 = _like_qwen(49_152, 49_000)
GEMMA4 = _like_qwen(262_144, 262_000)
GPT_OSS = _like_qwen(201_088, 199_998)
MINIMAX = _like_qwen(200_064, 200_000)
MINIATURE = _like_qwen(4096, 4000)
LLAMA3 = Vocabulary(
    128_256,
    "llama-bpe",
    {128_000: "<|begin_of_text|>", 128_009: "<|eot_id|>", 128_006: "<|start_header_id|>", 128_007: "<|end_header_id|>"},
    LLAMA_TEMPLATE,
)

"""The embedded models' tokenizer for installs without transformers. It gives the same tokens, texts and prompts."""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import tokenizers

from dsd_engine.chat.sandbox import render


class EmbeddedTokenizer:
    """A thread-safe `Tokenizer` on the tokenizers library. Attributes have the names that transformers gives them."""

    def __init__(self, directory: Path) -> None:
        settings = json.loads((directory / "tokenizer_config.json").read_text("utf-8"))
        self.backend_tokenizer = tokenizers.Tokenizer.from_str((directory / "tokenizer.json").read_text("utf-8"))
        self.added_tokens_decoder = self.backend_tokenizer.get_added_tokens_decoder()
        self.all_special_ids = sorted(token for token, added in self.added_tokens_decoder.items() if added.special)
        self.chat_template: str = settings["chat_template"]
        self.special_tokens_map = {name: settings[name] for name in ("bos_token", "eos_token", "pad_token")}
        self.bos_token_id = self.backend_tokenizer.token_to_id(settings["bos_token"])
        self.eos_token_id = self.backend_tokenizer.token_to_id(settings["eos_token"])
        self.pad_token_id = self.backend_tokenizer.token_to_id(settings["pad_token"])

    def __len__(self) -> int:
        return int(self.backend_tokenizer.get_vocab_size())

    def get_vocab(self) -> Mapping[str, int]:
        return dict(self.backend_tokenizer.get_vocab())

    def encode(self, text: str, *, add_special_tokens: bool = True) -> list[int]:
        # Unlike `encode`, the batch call releases the GIL, so a long prompt does not stall the event loop.
        [encoding] = self.backend_tokenizer.encode_batch([text], add_special_tokens=add_special_tokens)
        return list(encoding.ids)

    def decode(self, token_ids: int | Iterable[int], *, skip_special_tokens: bool = False) -> str:
        tokens = [token_ids] if isinstance(token_ids, int) else list(token_ids)
        return str(self.backend_tokenizer.decode(tokens, skip_special_tokens=skip_special_tokens))

    def batch_decode(self, sequences: Iterable[Iterable[int]]) -> list[str]:
        return [self.decode(sequence) for sequence in sequences]

    def apply_chat_template(self, conversation: Sequence[Mapping[str, Any]], *, tokenize: bool = False, **options: Any) -> Any:
        """Render a conversation as prompt text or token ids. Raises UsageError if the template rejects the messages."""
        text = render(self.chat_template, conversation, **options)
        return self.encode(text, add_special_tokens=False) if tokenize else text

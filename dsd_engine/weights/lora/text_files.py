"""Chooses between the tokenizer, chat templates and generation settings of a checkpoint and those of its adapter."""

from dataclasses import dataclass
from typing import Any

from dsd_engine.weights.hub.checkpoint_files import TOKENIZER_CONFIG, read_generation_config, read_templates
from dsd_engine.weights.hub.repository import Repository, read_json


@dataclass(frozen=True, slots=True)
class TextFiles:
    base: Repository
    adapter: Repository | None = None

    @property
    def tokenizer(self) -> Repository:
        """The repository with the tokenizer. Its files are never mixed, since they must agree on the added tokens."""
        if self.adapter is not None and self.adapter.files & {TOKENIZER_CONFIG, "tokenizer.json"}:
            return self.adapter
        return self.base

    def templates(self, *, has_processor: bool = False) -> dict[str, str]:
        """Return the adapter's chat templates, or else the base's, as `read_templates` does."""
        own = read_templates(self.adapter, has_processor=has_processor) if self.adapter is not None else {}
        return own or read_templates(self.base, has_processor=has_processor)

    def generation(self) -> dict[str, Any]:
        """Return the adapter's generation_config.json, or else the base's, which also stands in for its end tokens."""
        of_base = read_generation_config(self.base)
        own = read_json(self.adapter, "generation_config.json") if self.adapter is not None else None
        return of_base if own is None else {"eos_token_id": of_base.get("eos_token_id")} | own

"""How models of the hub are called."""

import re
from dataclasses import dataclass

SHORT_NAMES = {"smollm2": "HuggingFaceTB/SmolLM2-135M-Instruct:Q8_0"}
"""Models that documents and benchmarks take."""
_WORD = "[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}"
_REVISION = f"{_WORD}(/{_WORD})*"
HUB_NAME = re.compile(
    f"(?P<id>({_WORD}/)?{_WORD})(@(?P<revision>{_REVISION}))?"
    f"(:(?P<quantisation>{_WORD}(/{_WORD})*))?(@(?P<late_revision>{_REVISION}))?"
)
"""ID, ID@REVISION, and of GGUF files ID:QUANTISATION. It becomes part of paths in the cache, so nothing else gets that far."""

_ADDRESS = re.compile(r"(https?://)?(www\.)?(huggingface\.co|hf\.co)/(?P<model>[^/].*?)/*")


@dataclass(frozen=True, slots=True)
class HubName:
    """The parts of ID@REVISION:QUANTISATION. Those that are left out are ""."""

    repository_id: str
    revision: str = ""
    quantisation: str = ""

    @classmethod
    def parse(cls, model: str) -> "HubName | None":
        """Return None unless `model` is spelt like a hub model."""
        match = HUB_NAME.fullmatch(model)
        if match is None or ".." in model:
            return None
        return cls(match["id"], match["revision"] or match["late_revision"] or "", match["quantisation"] or "")

    def __str__(self) -> str:
        revision = f"@{self.revision}" if self.revision else ""
        quantisation = f":{self.quantisation}" if self.quantisation else ""
        return self.repository_id + revision + quantisation


def expand_short_name(model: str) -> str:
    """Replace one of SHORT_NAMES by the full name, keeping its @REVISION."""
    name, at, revision = model.partition("@")
    return SHORT_NAMES.get(name, name) + at + revision


def is_commit(revision: str) -> bool:
    """Return whether a revision is a full commit hash, which unlike a branch or tag never moves."""
    return re.fullmatch("[0-9a-f]{40}", revision) is not None


def without_address(model: str) -> str:
    """OWNER/NAME of a model whose page was copied from a browser, or that is named as for Ollama: hf.co/OWNER/NAME."""
    match = _ADDRESS.fullmatch(model)
    return match["model"] if match else model


def is_hub_name(model: str) -> bool:
    """Whether a name is spelt like a model of the hub, of either kind of files."""
    return HubName.parse(model) is not None


def is_hub_id(model: str) -> bool:
    """Whether a name is spelt like a repository of the hub: NAME, OWNER/NAME, and perhaps @REVISION."""
    return is_hub_name(model) and ":" not in model and model.count("@") < 2

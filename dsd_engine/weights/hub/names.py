"""Parse and validate the names of hub models."""

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs, unquote

from dsd_core.model_settings import split_name
from dsd_core.system.pasted_text import without_invisible
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_engine.weights.hub.local_models import OLLAMA, local_file

SHORT_NAMES = {name: entry.hub_name for name, entry in CATALOGUE.items()}
RESERVED_SHORT_NAMES = ("smollm2",)
"""The short names that saved setups and orders hold unexpanded. They precede a file or directory of the same name."""
_WORD = "[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}"
_REVISION = f"{_WORD}(/{_WORD})*"
HUB_NAME = re.compile(
    f"(?P<id>({_WORD}/)?{_WORD})(@(?P<revision>{_REVISION}))?"
    f"(:(?P<quantisation>{_WORD}(/{_WORD})*))?(@(?P<late_revision>{_REVISION}))?"
)
"""Matches a hub ID with optional @REVISION and :QUANTISATION. It is strict because names become part of cache paths."""

_ADDRESS = re.compile(r"((https?://)?(www\.)?(huggingface\.co|hf\.co)/|hf://)(?P<model>[^/].*?)/*", re.IGNORECASE)
_PAGE = re.compile(r"(?P<id>[^/]+/[^/]+)/((blob|resolve|raw|tree|commits?)/(?P<revision>[^/]+)/?(?P<path>.*)|discussions.*)")
"""The path of a repository's file, folder or other page on the hub."""
_OLLAMA_ADDRESS = re.compile(r"(https?://)?(www\.)?ollama\.com/(library/)?(?P<model>[^?#]+?)/*([?#].*)?")


@dataclass(frozen=True, slots=True)
class HubName:
    """The parts of a hub model name, ID@REVISION:QUANTISATION. Omitted parts are empty strings."""

    repository_id: str
    revision: str = ""
    quantisation: str = ""

    @classmethod
    def parse(cls, model: str) -> "HubName | None":
        """Split a hub model name into its parts, or return None if it is not valid."""
        match = HUB_NAME.fullmatch(model)
        if match is None or ".." in model:
            return None
        return cls(match["id"], match["revision"] or match["late_revision"] or "", match["quantisation"] or "")

    def __str__(self) -> str:
        revision = f"@{self.revision}" if self.revision else ""
        quantisation = f":{self.quantisation}" if self.quantisation else ""
        return self.repository_id + revision + quantisation


def expand_short_name(model: str) -> str:
    """Replace one of SHORT_NAMES by the full name, and a name of LM Studio's or Ollama's by its file.

    A short name keeps its @REVISION, and may have another :QUANTISATION.
    """
    if path := local_file(model):
        return str(path)
    name, at, revision = model.partition("@")
    short, _, quantisation = name.partition(":")
    if short not in SHORT_NAMES or (os.path.exists(short) and name not in RESERVED_SHORT_NAMES):
        return model
    full = f"{SHORT_NAMES[short].partition(':')[0]}:{quantisation}" if quantisation else SHORT_NAMES[short]
    return full + at + revision


def announced_name(model: str) -> str:
    """Return the name under which a node serves `model`. Another release's catalogue may give a short name another meaning."""
    is_expanded = model.partition("@")[0] not in RESERVED_SHORT_NAMES and re.split("[:@]", model)[0] in SHORT_NAMES
    return expand_short_name(model) if is_expanded else model


def absolute_name(model: str) -> str | None:
    """Return the absolute form of PATH or PATH:QUANTISATION, with any settings after it, or None if there is no such path."""
    model, settings = split_name(model)
    directory, colon, quantisation = model.rpartition(":")
    for text, suffix in ((model, ""), (directory, colon + quantisation)):
        with suppress(OSError, RuntimeError, ValueError):  # It is too long for a path, or names an unknown user's home.
            if text and (path := Path(text).expanduser()).exists():
                return f"{path.absolute()}{suffix}{settings}"
    return None


def is_commit(revision: str) -> bool:
    """Return whether a revision is a full commit hash, which unlike a branch or tag never moves."""
    return re.fullmatch("[0-9a-f]{40}", revision) is not None


def strip_hub_url(model: str) -> str:
    """Return the name for a pasted address: of a page or file on the hub, of Ollama's site, or hf.co/OWNER/NAME.

    Other names only lose the invisible characters that came with pasting, unless a file has them.
    """
    if (cleaned := without_invisible(model).strip()) != model and not os.path.exists(model):
        model = cleaned
    if match := _OLLAMA_ADDRESS.fullmatch(model):
        return OLLAMA + match["model"]
    address, _, query = model.partition("#")[0].partition("?")
    if (match := _ADDRESS.fullmatch(address)) is None:
        return model
    page = _PAGE.fullmatch(match["model"])
    path = parse_qs(query).get("show_file_info", [unquote(page["path"] or "") if page else ""])[0]
    if not page and not path:
        return unquote(match["model"])
    revision = unquote(page["revision"] or "") if page else ""
    if "/tree/" in address and not path.lower().endswith(".gguf"):
        wanted = path.rpartition("/")[2]  # Folders are named by their quantisation.
    else:
        wanted = re.sub(r"-\d{5}(?=-of-\d{5}\.gguf$)", "-00001", path) if ".gguf" in path.lower() else ""
    return str(HubName(page["id"] if page else match["model"], "" if revision == "main" else revision, wanted))


def is_hub_name(model: str) -> bool:
    """Return whether `model` has the syntax of a hub model name, with or without a quantisation."""
    return HubName.parse(model) is not None


def is_hub_id(model: str) -> bool:
    """Return whether `model` has the syntax of a hub repository id: NAME or OWNER/NAME, with an optional @REVISION."""
    return is_hub_name(model) and ":" not in model and model.count("@") < 2

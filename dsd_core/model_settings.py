"""The settings of a model that an owner changes for a whole swarm: its position scaling and its chat template.

Wherever a model's name is saved or passed on as text, its settings follow it, as in `qwen3-8b+yarn=4+template=SHA256`. They are
also mixed into its manifest hash. So to every peer, a model with other settings is another model.
Its span files stay the same.
"""

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import ModelNotFound
from dsd_core.system import atomic_file, data_dirs
from dsd_core.system.storage_errors import cannot_store

OFF = "off"
MAX_TEMPLATE_BYTES = 128 << 10
"""Several times the longest published template."""
TRAINED_LENGTHS = {("qwen3", 40_960): 32_768, ("qwen3moe", 40_960): 32_768, ("qwen3_moe", 40_960): 32_768}
"""The length that a model's makers tell YaRN to start from, by architecture and stated context length, where they differ."""
_SUFFIX = re.compile(rf"(?:\+yarn=({OFF}|[1-9][0-9]?(?:\.[0-9]{{1,4}})?))?(?:\+template=({OFF}|[0-9a-f]{{64}}))?\Z")


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """Each setting is a value, OFF, or "" if it is not stated. `str` gives the suffix of a name."""

    yarn: str = ""
    """The factor by which YaRN lengthens the context, in decimal."""
    template: str = ""
    """The hex SHA-256 of a chat template."""

    @classmethod
    def parse(cls, suffix: str) -> "ModelSettings":
        """Parse the result of `str`. Any other text states nothing."""
        match = _SUFFIX.fullmatch(suffix)
        return cls(match[1] or "", match[2] or "") if match else cls()

    def __str__(self) -> str:
        return "".join(f"+{name}={value}" for name, value in (("yarn", self.yarn), ("template", self.template)) if value)

    def over(self, earlier: "ModelSettings") -> "ModelSettings":
        """Return these settings, with the `earlier` ones for those that are not stated."""
        return ModelSettings(self.yarn or earlier.yarn, self.template or earlier.template)

    def in_force(self) -> "ModelSettings":
        """Return the settings that change the model, in the one spelling that is hashed."""
        factor = float(self.yarn.replace(OFF, "") or 1)
        return ModelSettings(f"{factor:g}" if factor > 1 else "", self.template.replace(OFF, ""))

    def yarn_for(self, architecture: str, context_length: int) -> tuple[float, int] | None:
        """Return the factor that is in force and the original context length for a model's YaRN, or None without one."""
        return (float(self.yarn), TRAINED_LENGTHS.get((architecture, context_length), context_length)) if self.yarn else None

    def describe(self) -> str:
        """Return a phrase to follow the model's name, such as " with --yarn 4", or ""."""
        parts = [f"--yarn {self.yarn}"] if self.yarn else []
        if self.template:
            parts.append(f"the chat template {self.template[:8]}")
        return f" with {' and '.join(parts)}" if parts else ""


def split_name(name: str) -> tuple[str, ModelSettings]:
    """Separate a model's name from the settings that follow it."""
    match = _SUFFIX.search(name)
    assert match, "an empty suffix matches too"
    return name[: match.start()], ModelSettings.parse(match[0])


def toggle_settings(manifest_hash: str, settings: str) -> str:
    """Mix settings that are in force into a hex manifest hash, or out of it again, which XOR does alike."""
    if not settings:
        return manifest_hash
    return f"{int(manifest_hash, 16) ^ int(hashlib.sha256(settings.encode()).hexdigest(), 16):064x}"


def store_template(content: bytes) -> str:
    """Keep a template for all of this user's nodes and clients, and return its hash. Raises StorageFull."""
    path = _path_of(digest := hashlib.sha256(content).hexdigest())
    try:
        atomic_file.replace(path, content)
    except OSError as error:
        raise cannot_store("the chat template", path.parent, error) from None
    return digest


def read_template(digest: str) -> bytes:
    """Return a stored template. Raises ModelNotFound if it is missing or damaged."""
    with suppress(OSError):
        if hashlib.sha256(content := _path_of(digest).read_bytes()).hexdigest() == digest:
            return content
    remedies = "start a machine that has it", "give it again with --chat-template FILE, or `off`"
    raise ModelNotFound(f"the model's chat template {digest[:8]} is not on this machine", *remedies)


def _path_of(digest: str) -> Path:
    return data_dirs.default("templates") / f"{digest}.jinja"

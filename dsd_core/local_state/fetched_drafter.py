"""A draft model that this machine's node has put on the disk, as the node names it to the gateway of `dsd up`."""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass

FETCHED = "fetched:"
"""The prefix of a client's `drafter` that names such a model. Alone, it means that there is none yet."""
WITHOUT_MODEL = ("none", "ngram", "recall", "swarm")
"""The kinds of a client's `drafter` for which nothing is fetched."""


@dataclass(frozen=True, slots=True)
class FetchedDrafter:
    name: str
    """The name that opens it. A hub model's has its commit."""
    title: str
    """The name for display."""
    root: str
    """The root of its hash list if it came from peers, or else ""."""
    device: str
    """The device on which the node has left memory for it."""
    target: str
    """The manifest hash of the model that it drafts for."""
    memory: int = 0
    """The bytes that the node has left for it on `device`, and that it must not exceed; 0 if it has planned for none."""
    loan: str = ""
    """The directory through which the node reclaims that memory for a long context; "" if it never does."""

    def encode(self) -> str:
        return FETCHED + json.dumps(asdict(self))

    @classmethod
    def decode(cls, drafter: str) -> "FetchedDrafter | None":
        with suppress(ValueError, TypeError):
            return cls(**json.loads(drafter.removeprefix(FETCHED)))
        return None


def needs_fetching(drafter: str) -> bool:
    """Return whether a value of `--drafter` is "auto" or names a model."""
    return drafter.partition(":")[0] not in WITHOUT_MODEL

"""What stages have kept of a client's earlier conversations, as far as they said so.

A caller's texts are found by that caller alone: nobody is to tell by an answer's speed what others asked. Stages file them by
the client's identity and a tag, which is another for each caller and each stage, so that no stage can use it elsewhere.
"""

import asyncio
import hashlib
import hmac
import secrets
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_client.peers.contact import PeerName
from dsd_core.decoding.ids import TokenId
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.network import private_file

SECRET_FILE = "context_secret"
SECRET_BYTES = 32
"""Bytes of the secret that callers' tags are derived from."""
KEPT_SECONDS = 1800.0
"""Seconds for which it is believed that a stage has kept a text. No stage keeps anything longer."""
MOST_TEXTS = 256
"""The most texts that are remembered, of all callers together. Whoever has most loses the one that ended longest ago, as at the
stages."""

Chain = tuple[PeerName, ...]
"""The stages of a chain, first to last."""


@dataclass(frozen=True, slots=True, eq=False)
class _KeptText:
    caller: str
    chain: Chain
    tokens: NDArray[np.uint32]
    until: float


class KeptTexts:
    """One caller's, of those of a client."""

    def __init__(self, secret: bytes, caller: str = "", texts: list[_KeptText] | None = None) -> None:
        """Use `load`."""
        self._secret = secret
        self._caller = caller
        self._texts: list[_KeptText] = [] if texts is None else texts
        """Of all callers, those that ended last are last."""

    @classmethod
    def load(cls, data_dir: Path | None) -> "KeptTexts":
        """The secret behind the tags lies in `data_dir`, so that the next client there finds what this one leaves. Raises
        UsageError for one that others could have read."""
        fresh = secrets.token_bytes(SECRET_BYTES)
        if data_dir is None:
            return cls(fresh)
        private_file.create_if_room(data_dir / SECRET_FILE, fresh)
        return cls(private_file.read(data_dir / SECRET_FILE) or fresh)

    def of(self, caller: str) -> "KeptTexts":
        return KeptTexts(self._secret, caller, self._texts)

    def tag(self, peer: PeerId) -> bytes:
        """What a stage files the caller's contexts by."""
        return hmac.digest(self._secret, b"dsd-context-v1:" + public_bytes_of(peer) + self._caller.encode(), hashlib.sha256)

    def remember(self, chain: Chain, tokens: Sequence[TokenId]) -> None:
        """A chain has kept these tokens of a session that has just ended. What they go on from is no more."""
        kept = _KeptText(self._caller, chain, np.array(tokens, dtype=np.uint32), _now() + KEPT_SECONDS)
        self._drop([text for text in self._own(chain) if _shared(text.tokens, kept.tokens) == len(text.tokens)])
        self._texts.append(kept)
        if len(self._texts) > MOST_TEXTS:
            most = Counter(text.caller for text in self._texts)
            self._drop([max(self._texts, key=lambda text: most[text.caller])])

    def known(self, prompt: Sequence[TokenId]) -> dict[Chain, int]:
        """How many first tokens of a prompt each chain should still have. Never the last one: its verdict is wanted."""
        self._drop([text for text in self._texts if text.until < _now()])
        tokens, found = np.array(prompt[:-1], dtype=np.uint32), dict[Chain, int]()
        for text in self._own():
            if length := _shared(text.tokens, tokens):
                found[text.chain] = max(length, found.get(text.chain, 0))
        return found

    def forget(self, chain: Chain, tokens: Sequence[TokenId]) -> None:
        """A stage of the chain no longer has these first tokens: it was restarted, or needed the room. Of other texts it may
        have all."""
        gone = np.array(tokens, dtype=np.uint32)
        self._drop([text for text in self._own(chain) if _shared(text.tokens, gone) == len(gone)])

    def _own(self, chain: Chain | None = None) -> list[_KeptText]:
        return [text for text in self._texts if text.caller == self._caller and chain in (None, text.chain)]

    def _drop(self, texts: Sequence[_KeptText]) -> None:
        for text in texts:
            self._texts.remove(text)


def _shared(one: NDArray[np.uint32], other: NDArray[np.uint32]) -> int:
    """How many tokens two texts have in common from the start."""
    length = min(len(one), len(other))
    differing = np.flatnonzero(one[:length] != other[:length])
    return int(differing[0]) if differing.size else length


def _now() -> float:
    return asyncio.get_running_loop().time()

"""Finished requests on emulated machines, and what the GPUs computed for them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dsd_core.errors import DsdError
from testbed.emulation.device_time import Piece


@dataclass(frozen=True, slots=True)
class Request:
    """A finished request, with the pieces of passes before its first token and after it."""

    stats: Mapping[str, Any]
    """The fields of `Stats`."""
    prefill: Sequence[Piece]
    decode: Sequence[Piece]

    @classmethod
    def of(cls, reply: Mapping[str, Any], pieces: Sequence[Piece]) -> "Request":
        """Read a reply of user_process.py."""
        first_token_at = reply["started"] + reply["stats"]["seconds_to_first_token"]
        prefill, decode = list[Piece](), list[Piece]()
        for piece in pieces:
            # A stage on the client's machine may begin the next pass before the client has read its clock.
            middle = piece.started + piece.device_seconds / 2
            (prefill if middle < first_token_at else decode).append(piece)
        return cls(reply["stats"], prefill, decode)

    @property
    def ttft_seconds(self) -> float:
        return float(self.stats["seconds_to_first_token"])

    @property
    def tpot_ms(self) -> float:
        return float(1000 * (self.stats["seconds"] - self.ttft_seconds) / max(1, self.stats["new_tokens"] - 1))


def require_emulation(pieces: Sequence[Piece]) -> None:
    """Raise DsdError unless a stage computed on an emulated device."""
    if not any(piece.is_stage for piece in pieces):
        raise DsdError("no pass was stretched to a device's time; use a llama.cpp that is built as shared libraries")


def passes(pieces: Sequence[Piece], *, of_stages: bool = True) -> list[Piece]:
    """Return the first piece of each pass of the stages, or else of the drafter."""
    return [piece for piece in pieces if piece.begins_pass and piece.is_stage == of_stages]


def overrun(pieces: Sequence[Piece]) -> float:
    """Return by what share the passes took longer than on their devices, because the CPU had not finished."""
    late = sum(max(0.0, piece.cpu_seconds - piece.device_seconds) for piece in pieces)
    return late / (sum(piece.device_seconds for piece in pieces) or 1.0)

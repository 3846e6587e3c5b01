"""Protocol version negotiation, which takes place in the first exchange between two peers."""

from dataclasses import dataclass

from dsd_core.errors import Refused


@dataclass(frozen=True, slots=True)
class Versions:
    """An inclusive range of protocol versions."""

    oldest: int
    newest: int

    def agree(self, theirs: "Versions", *, peer: str) -> None:
        """Check that two version ranges overlap, or raise Refused naming the side that must update."""
        if min(self.newest, theirs.newest) >= max(self.oldest, theirs.oldest):
            return
        who = "this side" if self.newest < theirs.oldest else peer
        raise Refused(f"{peer} speaks protocol {theirs}, this side {self}", f"update DSD on {who}")

    @property
    def ends(self) -> tuple[int, int]:
        """The range as a peer record lists it. Releases refuse more than eight numbers there, and use only the highest."""
        return self.oldest, self.newest

    def __str__(self) -> str:
        return str(self.newest) if self.oldest == self.newest else f"{self.oldest} to {self.newest}"


def versions_from_wire(newest: int, oldest: int) -> Versions:
    """Decode a version range. A peer that sends no oldest version supports only its newest."""
    return Versions(min(oldest or newest, newest), newest)

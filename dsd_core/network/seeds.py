"""Parses `--join` into the peers to contact first and the swarm that they belong to."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.network.join_token import MAX_SEEDS, JoinToken


@dataclass(frozen=True, slots=True)
class Seeds:
    """A swarm's bootstrap peers, as (address, peer id) pairs.

    The id is None if only an address was given, and several peers may share an address. `swarm` is None for the public swarm.
    """

    peers: tuple[tuple[Address, PeerId | None], ...] = ()
    swarm: bytes | None = None
    secret: bytes | None = field(default=None, repr=False)
    model: str | None = None
    """The model that this node last served in the swarm."""

    @classmethod
    def parse(cls, join: Sequence[str]) -> "Seeds":
        """Parse HOST:PORT addresses and join tokens. Raises UsageError for other input, or tokens of different swarms."""
        join = _rejoin_tokens(join)
        tokens = [JoinToken.decode(text) for text in join if JoinToken.looks_like_one(text)]
        if len({(token.swarm, token.secret) for token in tokens}) > 1:
            raise UsageError("the join tokens are of different swarms; pass those of one")
        known = [seed for token in tokens for seed in token.seeds]
        addresses = [Address.parse(text.strip()) for text in join if not JoinToken.looks_like_one(text)]
        unknown = [(address, None) for address in addresses if address not in dict(known)]
        peers = tuple(dict.fromkeys([*unknown, *known]))
        return cls(peers, tokens[0].swarm, tokens[0].secret) if tokens else cls(peers)

    @classmethod
    def of(cls, token: JoinToken | None) -> "Seeds":
        return cls(token.seeds, token.swarm, token.secret) if token else cls()

    def merged_with(self, last: "Seeds") -> "Seeds":
        """Merge in the saved seeds if they belong to the same swarm and share an address or a peer id with these."""
        addresses, known = dict(last.peers), {peer for _, peer in last.peers}
        is_same = any(peer in known if peer else address in addresses for address, peer in self.peers)
        if not is_same or (self.swarm, self.secret) != (last.swarm, last.secret):
            return self
        return replace(last, peers=tuple(dict.fromkeys([*last.peers, *self.peers])))

    def token(self, known: Sequence[tuple[Address, PeerId]]) -> JoinToken:
        """Build a join token that lists currently known peers first.

        Up to half of the slots go to earlier seeds, which other peers may still refer to.
        """
        # Drop an earlier seed if another peer now has its address: it has left, or the other peer knows of it.
        known_now = {each for address_and_peer in known for each in address_and_peer}
        before = [(address, peer) for address, peer in self.peers if peer and not {address, peer} & known_now]
        first, rest = known[: MAX_SEEDS // 2], known[MAX_SEEDS // 2 :]
        distinct = {peer: (address, peer) for address, peer in reversed([*first, *before, *rest])}
        return JoinToken(tuple(reversed(distinct.values()))[:MAX_SEEDS], self.swarm, self.secret)


def _rejoin_tokens(join: Sequence[str]) -> list[str]:
    """Rejoin tokens that were split at whitespace, as happens when one is pasted into an environment variable.

    Text after an incomplete token continues it, unless it is an address or the start of another token.
    """
    texts: list[str] = []
    for text in join:
        if texts and ":" not in text and not JoinToken.looks_like_one(text) and _is_cut(texts[-1]):
            texts[-1] += text
        else:
            texts.append(text)
    return texts


def _is_cut(text: str) -> bool:
    if not JoinToken.looks_like_one(text):
        return False
    try:
        JoinToken.decode(text)
    except UsageError:
        return True
    return False

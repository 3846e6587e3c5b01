"""Parses `--join` into the peers to contact first and the swarm that they belong to."""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from dsd_core.address import Address
from dsd_core.errors import ErrorText, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.network.access.invitation import Anchor, Invitation
from dsd_core.network.access.swarm_secret import swarm_id
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import MAX_ADDRESSES_PER_SEED, MAX_SEEDS, JoinToken
from dsd_core.network.joining.pasted_codes import unwrapped

NOT_ON_LAN = ErrorText(
    "no machine with this join code answers on the LAN",
    "check that one is running, and if it is in another network or multicast is blocked, add its address: --join CODE@HOST",
)
_TOKEN_START = "dsd1A"
_OVERLONG_LABEL = re.compile(r"[\w-]{64}")
_SPLIT_CODE = re.compile(r"\w{5} \w{5} \w{5} \w{6}(@.*)?")


@dataclass(frozen=True, slots=True)
class Seeds:
    """A swarm's bootstrap peers, as (address, peer id) pairs.

    The id is None if only an address was given, a peer may have several addresses, and several peers may share one.
    `swarm` is None for the public swarm.
    """

    peers: tuple[tuple[Address, PeerId | None], ...] = ()
    swarm: bytes | None = None
    secret: bytes | None = field(default=None, repr=False)
    model: str | None = None
    """The model that this node last served in the swarm."""
    code: JoinCode | None = field(default=None, repr=False)
    """The join code that `secret` was derived from, if one was given."""
    founder_proof: bytes | None = field(default=None, repr=False)
    """The proof that this node created the swarm, if it did."""
    invitation: Invitation | None = None
    """The invitation that was given. It comes without `secret`, except for one of version 1 to serve."""
    host: PeerId | None = None
    """The founder of a public swarm, if a token names it. Of nodes that were started apart, the first one's counts."""
    introducers: frozenset[PeerId] = field(default=frozenset(), compare=False)
    """The peers whose word on the host counts if none is named, besides those at bare addresses."""

    @classmethod
    def parse(cls, join: Sequence[str]) -> "Seeds":
        """Parse any mix of HOST[:PORT], CODE[@HOST[:PORT]] and join tokens.

        Raises UsageError for other input, or for codes and tokens of different swarms.
        """
        code: JoinCode | None = None
        swarms: set[tuple[bytes | None, bytes | None]] = set()
        invitations: set[Invitation] = set()
        addresses: list[Address] = []
        tokens: list[JoinToken] = []
        for text in rejoin_tokens(_rejoin_codes(join)):
            if JoinCode.looks_like_one(text):
                code, hosts = _code_and_hosts(text)
                swarms.add((swarm_id(code.secret), code.secret))
                addresses += hosts
            elif JoinToken.looks_like_one(text):
                token = JoinToken.decode(text)
                swarms.add((token.swarm, token.secret))
                invitations |= {token.invitation} if token.invitation else set()
                tokens.append(token)
            elif _OVERLONG_LABEL.search(text):  # As a host, it would be sent to a name server and quoted in errors.
                raise UsageError("the join token is cut short or mistyped", "copy the whole of it again")
            else:
                addresses.append(Address.parse_host(text.strip()))
        if len(invitations) > 1:
            raise UsageError("these are different invitations", "pass only the latest one that you were given")
        if invitations and len({swarm for swarm, _ in swarms}) == 1:  # An invitation lacks the secret.
            swarms = {max(swarms, key=lambda each: each[1] is not None)}
        if len(swarms) > 1:
            raise UsageError(f"the join {'codes and ' if code else ''}tokens are of different swarms", "pass those of one")
        swarm, secret = swarms.pop() if swarms else (None, None)
        known = [seed for token in tokens for seed in token.seeds]
        unknown = [(address, None) for address in addresses if address not in dict(known)]
        host = next((token.host for token in tokens if token.host), None)
        first_peers = frozenset(token.seeds[0][1] for token in tokens if token.seeds)  # A node names itself first.
        return cls(
            tuple(dict.fromkeys([*unknown, *known])),
            swarm,
            secret,
            code=code,
            invitation=next(iter(invitations), None),
            host=host,
            introducers=frozenset() if host else first_peers,
        )

    @classmethod
    def of(cls, token: JoinToken | None) -> "Seeds":
        return cls(token.seeds, token.swarm, token.secret, invitation=token.invitation, host=token.host) if token else cls()

    @property
    def anchor(self) -> Anchor | None:
        """The secret or key by which this peer recognises a private swarm's founder, or None in a public swarm."""
        return self.secret or (self.invitation.grant.founder if self.invitation else None)

    @property
    def may_serve(self) -> bool:
        return self.invitation is None or self.invitation.grant.may_serve

    @property
    def may_be_on_lan(self) -> bool:
        """Whether a client searches the LAN if no seed answers: only for a private swarm, and unless it was given a host."""
        hosts = [address for address, peer in self.peers if peer is None]
        is_remote = any(not address.is_loopback for address, _ in self.peers)
        verifies_members = self.secret or (self.invitation and self.invitation.grant.code_key)
        return bool(verifies_members and not hosts and (self.code or is_remote))

    def merged_with(self, last: "Seeds") -> "Seeds":
        """Merge in the saved seeds if they belong to the same swarm: that of a code or invitation, or with a common peer."""
        addresses, known = dict(last.peers), {peer for _, peer in last.peers}
        has_common = any(peer in known if peer else address in addresses for address, peer in self.peers)
        if not (self.code or self.invitation or has_common) or (self.swarm, self.anchor) != (last.swarm, last.anchor):
            return self
        if self.host and last.host and self.host != last.host:
            return self
        peers = tuple(dict.fromkeys([*last.peers, *self.peers]))
        return replace(self, peers=peers, secret=last.secret, model=last.model, host=self.host or last.host)

    def token(self, known: Sequence[tuple[Address, PeerId]]) -> JoinToken:
        """Build a join token that lists currently known peers first.

        Up to half of the slots go to earlier seeds, which other peers may still refer to.
        """
        # Drop an earlier seed if another peer now has its address: it has left, or the other peer knows of it.
        known_now = {each for address_and_peer in known for each in address_and_peer}
        before = [(address, peer) for address, peer in self.peers if peer and not {address, peer} & known_now]
        current = addresses_by_peer(known)
        peers = [*current[: MAX_SEEDS // 2], *addresses_by_peer(before), *current[MAX_SEEDS // 2 :]][:MAX_SEEDS]
        seeds = [(address, peer) for addresses, peer in peers if peer for address in addresses[:MAX_ADDRESSES_PER_SEED]]
        return JoinToken(tuple(seeds), self.swarm, self.secret, self.invitation, self.host)


def addresses_by_peer(seeds: Iterable[tuple[Address, PeerId | None]]) -> list[tuple[tuple[Address, ...], PeerId | None]]:
    """Group the addresses of each peer, in order of appearance. Each bare address counts as a peer of its own."""
    groups: dict[PeerId | Address, list[Address]] = {}
    for address, peer in dict.fromkeys(seeds):
        groups.setdefault(peer or address, []).append(address)
    return [(tuple(addresses), None if isinstance(name, Address) else name) for name, addresses in groups.items()]


def _code_and_hosts(text: str) -> tuple[JoinCode, list[Address]]:
    """Parse CODE or CODE@HOST[:PORT]. The error quotes neither part, since the user may have swapped them."""
    characters, at, host = text.partition("@")
    if not at and re.search(r":[0-9]+$", text):
        raise UsageError("a join code has no port", "write CODE@HOST:PORT")
    code = JoinCode.parse(characters)
    if not at:
        return code, []
    if not JoinCode.looks_like_one(host):
        with suppress(UsageError):
            return code, [Address.parse_host(host.strip())]
    raise UsageError("what follows the join code is not an address", "write CODE@HOST or CODE@HOST:PORT")


def _rejoin_codes(join: Sequence[str]) -> list[str]:
    """Rejoin codes whose four groups were typed with spaces, at which an environment variable is split."""
    texts: list[str] = []
    for text in join:
        texts.append(text)
        if len(texts) >= 4 and _SPLIT_CODE.fullmatch(code := " ".join(map(unwrapped, texts[-4:]))):
            texts[-4:] = [code]
    return texts


def rejoin_tokens(join: Sequence[str]) -> list[str]:
    """Unwrap each value, and rejoin tokens that were split at whitespace, as in an environment variable.

    Text after an incomplete token continues it, unless it is an address or the start of another token. It is not unwrapped
    by itself, since a hyphen at its start would be taken for punctuation.
    """
    texts: list[str] = []
    for text in join:
        if texts and ":" not in text and not unwrapped(text).startswith(_TOKEN_START) and _is_cut(texts[-1]):
            texts[-1] = unwrapped(texts[-1] + text)
        else:
            texts.append(unwrapped(text))
    return texts


def _is_cut(text: str) -> bool:
    if not JoinToken.looks_like_one(text) or (JoinCode.looks_like_one(text) and not text.startswith(_TOKEN_START)):
        return False
    try:
        JoinToken.decode(text)
    except UsageError:
        return True
    return False

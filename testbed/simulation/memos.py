"""Results that the machines of a simulation share, to save CPU time. Each is what the real function returns.

`tests/simulation/test_random_runs.py` checks that a run sends the same messages without them.
"""

import ipaddress
import math
import os
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any

from dsd_core.activations.choice import link_row_bytes
from dsd_core.membership.ids import handle_of, parse_peer_id, peer_id_of, public_bytes_of
from dsd_core.membership.membership import Membership
from dsd_core.membership.names import clean_name
from dsd_core.membership.renewals import _without_timings
from dsd_core.network import private_file
from dsd_core.network.identity import Identity, verify
from dsd_core.network.links.paths import advertised_paths
from dsd_core.network.links.scopes import scope_of
from dsd_core.network.rpc.stubs import peer_stub, stage_stub
from dsd_core.planning.partition.members import _member_of, members_of
from dsd_core.planning.partition.overlap import draft_seconds
from dsd_core.planning.partition.splits import SplitSearch
from dsd_core.wire.profiles import profile_from_bytes, profile_to_bytes
from dsd_core.wire.records import signed_from_wire
from dsd_node.stage.bandwidth import successors_of

MAX_RESULTS = 1024
PURE = (
    handle_of, parse_peer_id, peer_id_of, public_bytes_of, profile_from_bytes, profile_to_bytes, peer_stub, stage_stub,
    clean_name, scope_of, link_row_bytes,
)  # fmt: skip


def memoise(patches: Any) -> None:
    for function in PURE:
        patches.for_all_threads(function, lru_cache(MAX_RESULTS)(function))
    patches.setattr(ipaddress, "ip_address", lru_cache(MAX_RESULTS)(ipaddress.ip_address))
    parse = lru_cache(MAX_RESULTS)(lambda kind, content: signed_from_wire(kind.FromString(content)))
    patches.everywhere(signed_from_wire, lambda message: parse(type(message), message.SerializeToString()))
    _memoise_signatures(patches)
    _memoise_files(patches)
    _memoise_live_records(patches)
    _memoise_views_of_records(patches)
    patches.function(SplitSearch, "_stage_costs", _remembered(SplitSearch._stage_costs, _stage_costs_key))


def _remembered(real: Callable, key_of: Callable) -> Callable:
    """Memoise by a key that may use `id`, since each result keeps its arguments alive."""
    results = {}

    def call(*arguments):
        if (found := results.get(key := key_of(*arguments))) is None:
            if len(results) >= 4 * MAX_RESULTS:
                results.clear()
            found = results[key] = real(*arguments), arguments
        return found[0]

    return call


def _memoise_signatures(patches: Any) -> None:
    """Verify only the signatures that were not made here, by that key and for that message."""
    real_sign, made = Identity.sign, set()

    def sign(identity: Identity, domain: bytes, message: bytes) -> bytes:
        signature = real_sign(identity, domain, message)
        made.add((identity.peer_id, domain, message, signature))
        return signature

    patches.function(Identity, "sign", sign)
    patches.everywhere(verify, lambda *claim: claim in made or verify(*claim))


def _memoise_files(patches: Any) -> None:
    """Nodes poll their owners' files several times a second. Read one again only if it has changed."""
    real_read = private_file.read
    read_version = lru_cache(lambda path, most, *version: real_read(path, most))

    def read(path: Path, most: int = private_file.MAX_BYTES) -> bytes | None:
        try:
            status = os.stat(path)
        except FileNotFoundError:
            return None
        return read_version(path, most, status, status.st_mtime_ns, status.st_ctime_ns)

    patches.function(private_file, "read", read)
    patches.setattr(Path, "__truediv__", lru_cache(1024)(Path.__truediv__))


def _memoise_live_records(patches: Any) -> None:
    """A node lists its peers a dozen times a second. The list holds until its table changes, or a record expires."""
    real, latest = Membership.records, {}

    def records(membership: Membership, now: float) -> list:
        table = membership.table
        state, until, found = latest.get(membership, (None, 0.0, None))
        if now >= until or state != (table._members, table.suspected, table.hosts._sources):
            state, found = (table._members.copy(), table.suspected.copy(), table.hosts._sources.copy()), real(membership, now)
            expiries = (member.came_at + member.record.ttl_seconds for member in state[0].values())
            latest[membership] = state, min(expiries, default=math.inf), found
        return found.copy()

    patches.function(Membership, "records", records)


def _memoise_views_of_records(patches: Any) -> None:
    """Nodes derive the same from the same records in every round. They share the records' objects, which have no hash."""
    for function in (advertised_paths, _without_timings):
        patches.for_all_threads(function, _remembered(function, id))
    patches.for_all_threads(_member_of, _remembered(_member_of, lambda record, speed, peers: (id(record), speed, *peers)))
    members = _remembered(members_of, lambda records: tuple(map(id, records)))
    patches.for_all_threads(members_of, lambda records: members(tuple(records)).copy())
    successors = _remembered(successors_of, lambda layers, model, records: (layers, id(model), *map(id, records)))
    patches.for_all_threads(successors_of, lambda layers, model, records: successors(layers, model, tuple(records)).copy())


def _stage_costs_key(search: SplitSearch, member: Any, *terms: Any) -> tuple:
    """Return a key without round-trip times. Each new one starts dozens of searches, but changes no stage's own costs."""
    own = member.span, member.target, member.reach, member.speed, member.profile, draft_seconds(member)
    return search.num_layers, search.refused, own, terms

"""The invariants that must hold after each step of a random run, and in each virtual second. `users.py` judges the answers."""

import asyncio
import math
import time
from collections import Counter, deque
from contextlib import suppress
from weakref import WeakKeyDictionary

from dsd_client.swarm.session.lane_source import LaneSource
from dsd_core.errors import DsdError
from dsd_core.speculation.frames import Frame, Grant
from dsd_node.placement.current_model import Cause, Move
from dsd_node.placement.moves import Mover
from dsd_node.stage.decode_ahead import DecodeAhead
from dsd_node.stage.session import ServedSession
from dsd_node.stage.session_table import SessionTable
from dsd_node.switching.requests import read_report
from testbed.simulation.loop import PROCESS
from testbed.simulation.machine import Machine
from tests.simulation.continuity import forbid_unordered_pauses
from tests.simulation.household import AWAITED_SECONDS, INTRUDER, Household
from tests.simulation.users import NEWS_SECONDS

DAY = 86_400.0
PROMPT_SECONDS = 7 * DAY + 2 * 3600
"""How long a prompt may be on a disk: the week that TRUST.md promises, and the interval of the check."""
CLEANUP_SECONDS = 30.0
"""The time that a node has to free or delete what is due."""
REVOCATION_SECONDS = 60.0
"""The time in which a revocation takes effect, as TRUST.md promises."""
STANDSTILL_SECONDS = 300.0
"""The longest time in which requests wait although there is a pipeline, and nobody gets a token."""
MAX_MOVES = 3
"""The moves of one machine after the last change: to close a gap, to find a better split, and to correct its speed test."""
MAX_LANES_PER_SECOND = 12
"""The most lanes that one request may open within a second. More show a loop without a pause."""


class Invariants:
    """Create it before the nodes start."""

    def __init__(self, home: Household) -> None:
        self._home, self._users, self._require = home, home.users, home.world.require
        self._layout, self._changes = home.layout, home.changes
        self._moves = Counter[Machine]()
        """The moves that each machine has begun since the last change. Its loads may still be those of earlier moves."""
        self._observed_at = self._busy_at = time.monotonic()
        self._requests = 0
        self._unready_at = dict.fromkeys(home.machines, time.monotonic())
        self._back_at: dict[Machine, float] = {}
        self._isolated_at = dict.fromkeys(home.machines, 0.0)
        """When each machine last could not hear from the founder."""
        self._listed_at = dict.fromkeys(home.machines, 0.0)
        self._tables: dict[Machine, tuple[object, SessionTable]] = {}
        """The latest span of each machine, with its sessions."""
        create, begin = SessionTable.__init__, Mover.begin

        def create_and_note(table: SessionTable, *given, **options) -> None:
            create(table, *given, **options)
            machine = PROCESS.get().machine
            self._tables[machine] = machine.span, table

        def begin_and_count(mover: Mover, move: Move) -> None:
            self._moves[PROCESS.get().machine] += move.cause in (Cause.SPLIT, Cause.DEMAND)
            begin(mover, move)

        home.world.patches.function(SessionTable, "__init__", create_and_note)
        home.world.patches.function(Mover, "begin", begin_and_count)
        self._bound_lanes()
        self._bound_runs()
        forbid_unordered_pauses(home.world, lambda: home.is_disturbed or home.healthy != home.machines)

    def _bound_lanes(self) -> None:
        begin, begun_at = LaneSource._begin, WeakKeyDictionary[LaneSource, deque[float]]()

        def begin_and_count(source: LaneSource, *given, **options):
            times = begun_at.setdefault(source, deque([0.0], maxlen=MAX_LANES_PER_SECOND))
            self._require(time.monotonic() - times[0] > 1.0, "a request floods its stages with lanes")
            times.append(time.monotonic())
            return begin(source, *given, **options)

        self._home.world.patches.function(LaneSource, "_begin", begin_and_count)

    def _bound_runs(self) -> None:
        """Watch the frames that a node makes itself: none may begin beyond what its client has granted."""
        accept, submit = DecodeAhead.on_frame, ServedSession._submit_own
        grants, starts = WeakKeyDictionary[DecodeAhead, Grant | None](), WeakKeyDictionary[DecodeAhead, int]()

        def accept_and_note(ahead: DecodeAhead, frame: Frame) -> None:
            grants[ahead] = frame.grant
            if frame.nodes:
                starts.pop(ahead, None)
            accept(ahead, frame)

        def submit_and_check(session: ServedSession, frame: Frame) -> None:
            submit(session, frame)
            grant, tip = grants[session._ahead], session._tree[frame.keep].position
            decoded = tip - starts.setdefault(session._ahead, tip)
            self._require(grant is not None and decoded < grant.tokens, "a node decodes beyond its client's grant")
            self._home.counts["frames decoded ahead"] += 1

        self._home.world.patches.function(DecodeAhead, "on_frame", accept_and_note)
        self._home.world.patches.function(ServedSession, "_submit_own", submit_and_check)

    async def watch(self) -> None:
        while True:
            self.check()
            self._home.counts["virtual seconds"] += 1
            await asyncio.sleep(1.0)

    def check(self) -> None:
        now = time.monotonic()
        self._observe(now)
        self._queue_advances(now)
        self._layers_stop_moving()
        self._kv_cache_is_accounted_for()
        for machine in self._home.machines:
            self._require(not machine.error or machine in self._home.revoked_at, f"the node of {machine} has exited")
            self._only_trusted_nodes_see_prompts(machine)
            self._revocations_take_effect(machine, now)
            if now - max(self._unready_at[machine], self._home.skipped_at) > CLEANUP_SECONDS:
                self._kv_cache_is_freed(machine, now)
                self._prompts_expire(machine, now)

    async def check_books(self) -> None:
        """Ask the nodes of a swarm without requests whether they count all of their KV cache as free."""
        for machine in self._home.healthy:
            if time.monotonic() - max(self._busy_at, self._unready_at[machine]) > CLEANUP_SECONDS:
                with suppress(DsdError):  # It is moving.
                    said = await machine.describe()
                    is_free = not (said.load.sessions or said.load.waiting) and said.load.free_tokens >= said.max_session_tokens
                    self._require(is_free, f"without any request {machine} reports {' '.join(str(said.load).split())}")
                    self._home.counts["checks of an idle node's books"] += 1

    def _observe(self, now: float) -> None:
        """Note what may excuse a failure."""
        home, elapsed, self._observed_at = self._home, now - self._observed_at, now
        if home.healthy != home.machines:
            home.faulty_at = now
        if home.layout != self._layout:
            home.moved_at, self._layout = now, home.layout
        if home.changes != self._changes:
            self._changes, self._moves = home.changes, Counter()
        self._observe_switch(now)
        if home.requests != self._requests:
            self._busy_at, self._requests = now, home.requests
        self._unready_at |= {machine: now for machine in home.machines if not machine.served}
        for machine in home.machines:
            self._observe_presence(machine, now)
        for user in self._users:
            user.follow_switch()
            user.forget_revoked_stages()
            self._busy_at = now if user.tasks else self._busy_at
            for request in user.requests:
                request.is_hit |= any(each not in home.healthy or each.moves > moves for each, moves in request.route.items())
                request.must_wait &= user.must_wait(request)
            if home.is_disturbed or user.trusted != home.machines:  # Placement knows nothing of a user's trust.
                user.unserved_at = user.unserved_at if home.has_pipeline(home.model, user.findable, 0) else now
                for request in user.requests:
                    # Stages that no fault has hit must finish their answer, even if they are to load another model.
                    is_excusable = request.is_hit or not request.received
                    if is_excusable and not home.has_pipeline(request.model, user.findable, request.tokens):
                        request.outage_seconds += elapsed

    def _observe_presence(self, machine: Machine, now: float) -> None:
        """Note until when requests must wait for a machine.

        After too long an absence or a revocation, clients must first hear of its new address or invitation.
        """
        home = self._home
        if machine in home.revoked_at:
            home.awaited_until[machine] = 0.0
            self._back_at.pop(machine, None)
        elif home.has_withdrawn(machine):
            home.awaited_until.pop(machine, None)
        elif machine.served and machine not in home.leaving and not home.world.network.has_broken_link(machine):
            has_lapsed = now >= home.awaited_until.get(machine, math.inf)
            if now - self._back_at.setdefault(machine, now) >= NEWS_SECONDS or not has_lapsed:
                home.awaited_until[machine] = now + AWAITED_SECONDS
        else:
            self._back_at.pop(machine, None)

    def _observe_switch(self, now: float) -> None:
        home, models = self._home, self._home.world.models.values()
        if len(models) > 1:
            home.model = next((model for model in (home.model, *models) if home.world.pipelines(model)), home.model)
            is_mixed = any(load.model != home.model for machine in home.healthy for load in machine.loads[-1:])
            if is_mixed or ((report := read_report(home.founder.data_dir)) and not report.has_ended):
                home.switching_at = now

    def _queue_advances(self, now: float) -> None:
        for user in self._users:
            for request in user.requests:
                waited = now - max(request.started_at, self._home.answered_at) - request.outage_seconds
                self._require(waited < STANDSTILL_SECONDS, f"{user}'s request of {request.started_at:.0f} s stands still")

    def _layers_stop_moving(self) -> None:
        for machine, moves in self._moves.items():
            self._require(moves <= MAX_MOVES, f"{machine} keeps moving although nothing changes")

    def _only_trusted_nodes_see_prompts(self, machine: Machine) -> None:
        for user in self._users:
            is_allowed = machine in user.trusted or user.mark not in machine.prompted_at
            self._require(is_allowed, f"{machine} has seen a prompt of {user}, who does not trust it")

    def _revocations_take_effect(self, machine: Machine, now: float) -> None:
        home = self._home
        if not (machine.is_reachable and home.founder.is_reachable and home.world.network.reaches(machine, home.founder)):
            self._isolated_at[machine] = now
        informed_at = max(self._isolated_at[machine], home.skipped_at)
        if machine in home.revoked_at:
            due = max(home.revoked_at[machine], informed_at) + REVOCATION_SECONDS
            self._require(now < due or machine.name in home.defiant, f"{machine} still runs a minute after its revocation")
            prompted_at = max((machine.prompted_at.get(user.mark, 0.0) for user in self._users), default=0.0)
            self._require(prompted_at < due, f"{machine} gets prompts a minute after its revocation")
        else:
            due = max(home.intruder_revoked_at, informed_at) + REVOCATION_SECONDS
            prompted_at = machine.prompted_at.get(ord(INTRUDER[0]), 0.0)
            self._require(prompted_at < due, f"{machine} serves a guest a minute after the guest's revocation")

    def _kv_cache_is_accounted_for(self) -> None:
        for machine, (span, table) in self._tables.items():
            try:
                if machine.span is span:
                    table.check_integrity()
            except AssertionError as error:
                self._home.world.report(f"the books of {machine} are wrong", error)

    def _kv_cache_is_freed(self, machine: Machine, now: float) -> None:
        for cache in machine.span.caches if machine.span else ():
            # A postponed audit may cache a prefix long after the last request.
            kept_until = max(self._busy_at, cache.used_at) + machine.config.keep_seconds if cache.is_prefix else self._busy_at
            is_due = now > kept_until + CLEANUP_SECONDS
            self._require(not is_due, f"{machine} holds {cache.capacity} tokens of KV cache for nobody")

    def _prompts_expire(self, machine: Machine, now: float) -> None:
        if now - self._listed_at[machine] < CLEANUP_SECONDS:
            return
        self._listed_at[machine] = now
        files = list(machine.data_dir.glob("prefix-cache/*"))
        entries = [path for path in files if path.suffix == ".prefix"]
        # A block is as old as the latest entry that uses it.
        ages = [time.time() - path.stat().st_mtime for path in entries or files]
        self._require(max(ages, default=0) < PROMPT_SECONDS, f"a prompt is on the disk of {machine} after more than a week")

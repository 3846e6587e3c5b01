"""The cost of absent machines to an agent: in three homes, and among public volunteers.

`python -m benchmarks absences` runs these scenarios at full size, and `test_absences.py` at a small one.
"""

import asyncio
import itertools
import math
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from random import Random
from typing import Literal

from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.planning.partition.reliability import FLAP_OUTAGES, FLAP_WINDOW_ROUNDS
from dsd_core.system.tasks import TaskSet, in_background
from testbed.simulation.agent import CARD, MODEL, Agent, Turn, add_machine, settle
from testbed.simulation.machine import Machine
from testbed.simulation.model import GIB
from testbed.simulation.world import World

PLACES = {"desk": 0j, "attic": 0.005 + 0j, "cellar": 0.005j, "garage": 0.005 + 0.005j}
"""The homes. The user's laptop is in the first."""
DISK_BYTES = GIB
"""The disk budget for cached prefixes. It is ample, since the simulation's files have eight bytes per token."""
WEEK = {"blip": (7, 2.0, 45.0), "sleep": (2, 30.0, 560.0), "reboot": (1, 40.0, 240.0), "power cut": (1, 60.0, 500.0)}
"""How often each kind of absence happens to each machine in a week, and its least and most seconds."""
DAY = 86_400.0
REST_SECONDS = 60.0
"""A pause in which a turn reaches the disks. A power cut before that loses it."""
CALM_SECONDS = FLAP_WINDOW_ROUNDS / (FLAP_OUTAGES - 1) - REST_SECONDS
"""Placement counts rounds, which a skip of the clock does not advance. With this calm after a rest, absences never add up to
flapping, as in a true week. It also outlasts placement's memory of a slow link."""
RETRY_SECONDS = 2400.0
"""How long an agent repeats a failed turn to measure its delay. That is more than a download of a stage and a prefill take."""
FIRST_TOKENS, CONVERSATION_TURNS = 4000, 20
"""A conversation among volunteers starts with this many tokens, and another begins after this many turns."""

Spare = Literal["none", "replica", "free"]
"""A fourth machine is given the layers of the middle stage, or is free to choose its own."""


@dataclass(frozen=True)
class Absence:
    kind: str
    """A key of `WEEK`; "wifi", which cuts only the user's laptop off; or "restart", of the user's gateway between turns."""
    seconds: float
    turn_after: float | None = None
    """The seconds from its beginning to that of a turn. With None, it begins at an answer's first token."""

    @classmethod
    def drawn(cls, random: Random, kind: str, least: float, most: float) -> "Absence":
        """Draw a length, evenly on a logarithmic scale, and whether it meets an answer or a new turn."""
        seconds = least * (most / least) ** random.random()
        return cls(kind, seconds, random.choice((None, random.uniform(0, seconds))))

    def __str__(self) -> str:
        if self.kind == "restart":
            return "restart of the gateway"
        length = "for good" if self.seconds == math.inf else f"of {self.seconds:.0f} s"
        return f"{self.kind} {length}, {'in an answer' if self.turn_after is None else 'before a turn'}"


BRIEF = (
    Absence("blip", 3.0, turn_after=0.0),
    Absence("blip", 10.0),
    Absence("wifi", 10.0),
    Absence("restart", 0.0, turn_after=0.0),
    Absence("sleep", 55.0),
    Absence("power cut", 25.0, turn_after=5.0),
    Absence("power cut", 25.0),
)
"""Absences of under a minute, which includes the time to load."""


class Homes:
    """Three homes that share the model, perhaps with a spare in a fourth, and one conversation."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.machines: list[Machine] = []
        self.agent: Agent
        self.cold_seconds = self.warm_seconds = 0.0
        """The duration of an undisturbed turn without any cached row, and of the next one."""
        self.left_at = self.back_at = math.inf
        """When the latest absence began, and when its machine could serve again."""
        self._first_moves = 0

    @classmethod
    @asynccontextmanager
    async def talking(cls, world: World, tokens: int, spare: Spare) -> AsyncIterator["Homes"]:
        """Start the homes, and take the first two turns of a conversation of `tokens` tokens."""
        homes = cls(world)
        for _ in range(3):
            homes._add()
        await world.until_served()
        if spare != "none":
            middle = sorted((machine.layers for machine in homes.machines), key=min)[1]
            homes._add(layers=f"{middle.start}:{middle.stop}" if spare == "replica" else None)
        await settle(world)
        # Audits compute cached rows again on purpose.
        async with world.client(audit=None, data_dir=world.directory / "gateway") as client:
            homes.agent = Agent(world, client, "agent", tokens)
            cold, warm = await homes.agent.take_turn(), await homes.agent.take_turn()
            world.require(cold.is_answered and warm.is_answered, f"the first turns have failed: {cold.errors}")
            homes.cold_seconds, homes.warm_seconds, homes._first_moves = cold.seconds, warm.seconds, homes.moves
            await asyncio.sleep(REST_SECONDS)
            yield homes

    def _add(self, layers: str | None = None) -> None:
        name, place = list(PLACES.items())[len(self.machines)]
        self.machines.append(add_machine(self.world, name, place, has_weights=True))
        self.machines[-1].start(MODEL, layers=layers, prefix_cache_disk_bytes=DISK_BYTES)

    @property
    def moves(self) -> int:
        """The moves of layers since the conversation began."""
        return sum(machine.moves for machine in self.machines) - self._first_moves

    def replacing_seconds(self, stage: Machine) -> float:
        """Return the time in which the idle machine can get the layers of `stage`, and the pipeline prefill again."""
        idle = next((machine for machine in self.machines if machine not in self.agent.route), None)
        if idle is None:
            return math.inf
        missing = sum((MODEL.name, layer) not in idle.stored for layer in stage.layers)
        download = missing * MODEL.layer_bytes / CARD.download_bytes_per_second
        load = CARD.load_seconds if idle.layers != stage.layers else 0.0
        return download + load + self.cold_seconds - self.warm_seconds

    async def take_turn_in(self, absence: Absence, machine: Machine, retry_seconds: float = 0.0) -> Turn:
        """Take a turn that the absence of `machine` disturbs, and wait until that is over, unless it is for good."""
        begins, self.back_at = asyncio.Event(), math.inf
        away = asyncio.create_task(self._stay_away(absence, machine, begins))
        if absence.turn_after is not None:
            begins.set()
            await (away if absence.kind == "restart" else asyncio.sleep(absence.turn_after))
        turn = await self.agent.take_turn(begins.set, retry_seconds)
        begins.set()
        if absence.seconds < math.inf:
            await away
        return turn

    async def _stay_away(self, absence: Absence, machine: Machine, begins: asyncio.Event) -> None:
        await begins.wait()
        self.left_at, network, laptop = time.monotonic(), self.world.network, self.world.laptop
        if absence.kind == "restart":
            await self.agent.client.__aexit__()
            await self.agent.client.__aenter__()
            self.back_at = time.monotonic()
            return
        if absence.kind == "reboot":
            await machine.stop()
        if absence.kind == "wifi":
            network.partition([laptop])
        else:
            shares_router = absence.kind == "blip" and machine.computer.place == laptop.computer.place
            network.partition([machine, laptop] if shares_router else [machine])
        if absence.kind == "sleep":
            machine.freeze()
        elif absence.kind == "power cut":
            machine.kill()
        if absence.seconds == math.inf:
            return
        await asyncio.sleep(self.left_at + absence.seconds - time.monotonic())
        network.heal()
        if machine.process:
            machine.thaw()
        else:
            machine.start()
        await self.world.until(lambda: machine.served, 3600.0, f"{machine} does not serve again")
        self.back_at = time.monotonic()


@dataclass(frozen=True)
class Week:
    absences: int
    turns: list[Turn]
    moves: int


async def live_week(world: World, tokens: int, spare: Spare, *, days: int = 7, calm_seconds: float = CALM_SECONDS) -> Week:
    """Spread absences evenly over `days` days. One turn meets each, and another follows it.

    Of the hours between two, only the last `calm_seconds` are computed. The clock skips the others, as if all machines slept.
    """
    random = Random(f"week {world.seed}")
    async with Homes.talking(world, tokens, spare) as homes:
        events = [(kind, machine) for machine in homes.machines for kind, (count, *_) in WEEK.items() for _ in range(count)]
        events, began = random.sample(events, len(events) * days // 7), time.monotonic()
        for number, (kind, machine) in enumerate(events, 1):
            due = began + number * days * DAY / len(events)
            world.skip(max(0.0, due - calm_seconds - time.monotonic()))
            await asyncio.sleep(due - time.monotonic())
            await homes.take_turn_in(Absence.drawn(random, kind, *WEEK[kind][1:]), machine)
            await homes.agent.take_turn()
            await asyncio.sleep(REST_SECONDS)
        return Week(len(events), homes.agent.turns[2:], homes.moves)


@dataclass(frozen=True)
class Cost:
    absence: Absence
    turn: Turn
    cached_again: int
    """The cached rows that this turn and the next have computed again."""
    delay: float
    """The seconds by which the turn took longer than an undisturbed one."""
    waiting: float
    replacing: float
    """The least delay of each choice, for a client that knows the future and loses no time noticing or reconnecting."""

    @property
    def regret(self) -> float:
        """The delay over that of the better choice, which counts as at least a second."""
        return self.delay / max(1.0, min(self.waiting, self.replacing))


async def cost_absences(
    world: World, tokens: int, spare: Spare, absences: Sequence[Absence], stage_index: int = 1
) -> list[Cost]:
    """Let one stage be away again and again. The alternative to waiting for it is that the fourth machine takes its layers."""
    costs = []
    async with Homes.talking(world, tokens, spare) as homes:
        for absence in absences:
            stage, kv_bytes = homes.agent.route[stage_index], homes.agent.route[stage_index].span.kv_bytes(tokens)
            replacing = homes.replacing_seconds(stage)
            turn = await homes.take_turn_in(absence, stage, RETRY_SECONDS)
            waiting = homes.back_at - homes.left_at - (absence.turn_after or 0.0)
            if absence.kind in ("reboot", "power cut"):
                waiting += kv_bytes / CARD.disk_bytes_per_second
            await asyncio.sleep(REST_SECONDS)
            cached_again = turn.cached_again + (await homes.agent.take_turn()).cached_again
            await asyncio.sleep(REST_SECONDS)
            costs.append(Cost(absence, turn, cached_again, turn.seconds - homes.warm_seconds, waiting, replacing))
    return costs


@dataclass(frozen=True)
class Crowd:
    departures: int
    lost_stages: int
    """The departures of a machine that had served some agent's latest token."""
    turns: list[Turn]


async def serve_with_volunteers(
    world: World, volunteers: int, stay_seconds: float, seconds: float, *, agents: int = 4, speed_up: float = 1.0
) -> Crowd:
    """Let agents take a turn a minute in a public swarm. Half of the volunteers leave without notice.

    Stays are exponentially distributed. A newcomer takes each place at once, and has to download its layers.
    `speed_up` shortens stays and downloads alike. As many volunteers then serve, but a turn meets more departures.
    """
    card = replace(CARD, download_bytes_per_second=speed_up * CARD.download_bytes_per_second)
    random, numbers = Random(f"volunteers {world.seed}"), itertools.count()
    present: list[Machine] = []
    talking: dict[str, Agent] = {}
    turns: list[Turn] = []
    lost: list[bool] = []
    swarm = None

    def join_token() -> str:
        seeds = [each for each in present if each.served][:3] or present[:1]
        return JoinToken(tuple((each.address, each.peer_id) for each in seeds), swarm).encode()

    def arrive(*, has_weights: bool) -> Machine:
        place = complex(random.uniform(0, 0.03), random.uniform(0, 0.03))
        machine = add_machine(world, f"volunteer{next(numbers)}", place, has_weights=has_weights, card=card)
        machine.start(MODEL, private=False, join=[join_token()] if present else (), prefix_cache_disk_bytes=DISK_BYTES)
        present.append(machine)
        return machine

    async def come_and_go() -> None:
        leaving = TaskSet()
        while True:
            await asyncio.sleep(random.expovariate(speed_up * volunteers / stay_seconds))
            machine = present.pop(random.randrange(len(present)))
            lost.append(any(machine in agent.route for agent in talking.values()))
            if random.random() < 0.5:
                leaving.start(machine.stop())
            else:
                world.network.partition([*world.network.cut_off, machine])
                machine.kill()
            arrive(has_weights=False)

    async def talk(name: str, until: float) -> None:
        await asyncio.sleep(random.uniform(0, 60))
        async with world.client(join=[join_token()]) as client:
            while time.monotonic() < until:
                if name not in talking or len(talking[name].turns) == CONVERSATION_TURNS:
                    talking[name] = Agent(world, client, f"{name} {len(turns)}", FIRST_TOKENS)
                turn, _ = await asyncio.gather(talking[name].take_turn(), asyncio.sleep(60.0))
                turns.append(turn)

    arrive(has_weights=True)
    swarm = Seeds.parse([await world.join_token()]).swarm
    for _ in range(volunteers - 1):
        await asyncio.sleep(2.0)
        arrive(has_weights=True)
    await settle(world)
    async with in_background(come_and_go()):
        await asyncio.gather(*(talk(f"agent{number}", time.monotonic() + seconds) for number in range(agents)))
    return Crowd(len(lost), sum(lost), turns)

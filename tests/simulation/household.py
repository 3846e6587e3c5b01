"""The swarm of a random run, and what has been done to it. The seed chooses its machines and their settings."""

import math
import time
from collections import Counter
from dataclasses import replace
from itertools import chain
from random import Random
from typing import Any

from dsd_client.swarm.client import SwarmClient
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.founder import founders_key
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from dsd_launcher.backup_file import Backup
from dsd_node.sizing import Sizing
from testbed.simulation.machine import Computer, Load, Machine
from testbed.simulation.model import MIB, FakeModel
from testbed.simulation.world import World

# A layer weighs as much as 500 tokens of its KV cache, so that short texts fill a node.
MODELS = (
    FakeModel("sim/first", num_layers=8, layer_bytes=100 * MIB, token_bytes=MIB // 5, end_bytes=10 * MIB),
    FakeModel("sim/second", num_layers=6, layer_bytes=120 * MIB, token_bytes=MIB // 4, end_bytes=10 * MIB),
)
SIZING = Sizing(context_length=400, sessions=1)
MEMORIES = (900 * MIB, 900 * MIB, 1100 * MIB, 1700 * MIB)
"""Any two of these hold a model, and the last does so alone."""
HEADROOM = {"ANSWER_TOKENS": 16, "GROWTH_TOKENS": 16}
"""The steps in which sessions reserve KV cache, scaled down like the cache."""
NAMES = ("desk", "attic", "cellar", "garage")
INTRUDER = "Intruder"
"""The name and the prompt of the guest who gets revoked."""
RECOVERY_SECONDS = 120.0
"""How long after a fault the swarm may lack a pipeline."""
AWAITED_SECONDS = MAX_ABSENCE_SECONDS - 30.0
"""How long a request must wait for an absent stage. The client may date the absence a little early."""
FAR_PLACE = 0.07 + 0j
"""Where the nodes with a whole model are, so that a client gains by letting them decode ahead."""
SURE_KV_SHARE = 0.5
"""The share of a node's free memory that even a stranger's session may take."""


class Household:
    def __init__(self, world: World, random: Random, *, is_private: bool = False, has_whole_models: bool = False) -> None:
        self.world, self.random = world, random
        self.is_private = random.random() < 0.7 or is_private
        has_homes = random.random() < 0.25
        computers = [self._computer(has_homes) for _ in range(random.choice((2, 2, 2, 3, 3, 3, 4)))]
        if has_whole_models:
            computers = [replace(computer, memory=MEMORIES[-1], place=computer.place + FAR_PLACE) for computer in computers]
        self.machines = list(map(world.add, NAMES, computers))
        self.founder = self.machines[0]
        self.model = MODELS[0]
        """The model that had a pipeline last."""
        self.users: list[Any] = []
        self.pace: Any = None
        self.leaving: list[Machine] = []
        self.paused: list[Machine] = []
        self.backup = b""
        """The founder's latest backup. The first is from before any invitation."""
        self.restores = 0
        self.revoked_at: dict[Machine, float] = {}
        self.readdressed_at: dict[Machine, float] = {}
        self.awaited_until: dict[Machine, float] = {}
        """Until when requests must wait for each machine, if it is away. Nobody waits for a paused or revoked one."""
        self.defiant: set[str] = set()
        """The names of the invitations whose holders ignore all revocations."""
        self.intruder: SwarmClient | None = None
        """The client of a guest who has been revoked, and keeps asking."""
        self.intruder_revoked_at = math.inf
        self.requests = 0
        """How many requests have begun."""
        self.faulty_at = self.switching_at = self.skipped_at = -math.inf
        """The last moments at which a machine was away, a switch was under way, and days passed."""
        self.moved_at = self.answered_at = -math.inf
        """When `layout` last changed, and when a user last got a token."""
        self.changes = 0
        """How often a machine, its settings or the model have been changed."""
        self.counts = Counter[str]()

    def _computer(self, has_homes: bool) -> Computer:
        random = self.random
        return Computer(
            memory=random.choice(MEMORIES),
            layer_seconds=random.choice((0.01, 0.015, 0.015, 0.03)),
            row_share=0.01,
            speed_test_error=3 ** random.uniform(-1, 1),
            noise=random.choice((1.0, 3.0)),
            gpu=random.choice(("", "GPU")),
            place=random.choice((0j, 0.02 + 0j, 0.015j)) * has_homes,
            download_bytes_per_second=random.choice((50e6, 1e9)),
        )

    async def start(self) -> None:
        for name, tokens in HEADROOM.items():
            self.world.patches.constant(name, tokens)
        self._let_the_defiant_ignore_revocations()
        settings = {"sizing": SIZING, "prefix_cache_disk_bytes": self.random.choice((MIB // 8, 4 * MIB))}
        self.founder.start(self.model, private=self.is_private, **settings)
        await self.world.until(lambda: self.founder.served, what="the founder has not loaded")
        self.back_up()
        for machine in self.machines[1:]:
            machine.start(join=[await self.invite(machine.name, may_serve=True)], **settings)
        await self.world.until_served()
        self.moved_at, self.changes = time.monotonic(), 1

    def _let_the_defiant_ignore_revocations(self) -> None:
        learn = AccessControl.learn

        def learn_unless_defiant(access: AccessControl, signed: bytes) -> bool:
            return not (access._grant and access._grant.name in self.defiant) and learn(access, signed)

        self.world.patches.function(AccessControl, "learn", learn_unless_defiant)

    def back_up(self) -> None:
        if self.is_private:
            self.backup = Backup.of_node(self.founder.data_dir).encode()

    async def ledger(self) -> Ledger:
        secret = Seeds.parse([await self.world.join_token()]).secret
        return Ledger(self.founder.data_dir, *founders_key(self.founder.data_dir, secret), secret)

    async def invite(self, name: str, *, may_serve: bool) -> str:
        """Return a join token that lists all machines, in a private swarm with an invitation."""
        seeds = Seeds.parse([await self.world.join_token()])
        token = JoinToken(tuple((each.address, each.peer_id) for each in self.machines if each.name != name), seeds.swarm)
        if self.is_private:
            invitation = (await self.ledger()).invite(name, may_serve=may_serve)
            token = replace(token, invitation=invitation)
        return token.encode()

    def note_fault(self) -> None:
        self.faulty_at = time.monotonic()
        self.changes += 1

    @property
    def healthy(self) -> list[Machine]:
        """The machines without any fault. The two ends of a broken link take each other for gone, and may move layers."""
        away = (*self.leaving, *self.paused, *self.revoked_at, *chain(*self.world.network.broken_links))
        return [each for each in self.machines if each.is_reachable and not (each.is_pausing or each.is_hung or each in away)]

    @property
    def is_disturbed(self) -> bool:
        return time.monotonic() - self.faulty_at < RECOVERY_SECONDS

    @property
    def layout(self) -> tuple[int, ...]:
        """A value that changes whenever the swarm's context length may."""
        return self.changes, *(machine.moves for machine in self.machines)

    def has_pipeline(self, model: FakeModel, among: list[Machine], tokens: int) -> bool:
        """Return whether some of these machines are healthy, and surely hold a session of `tokens` tokens."""
        able = [each for each in self.healthy if each in among and each.served and _holds(each, each.served, tokens)]
        return bool(self.world.pipelines(model, able))

    def has_withdrawn(self, machine: Machine) -> bool:
        """Return whether a machine is paused or revoked. A request may then fail at once, before the next check sees it."""
        return machine.is_pausing or machine in self.paused or machine in self.revoked_at

    def is_worth_waiting_for(self, route: dict[Machine, Load], model: FakeModel, tokens: int) -> bool:
        """Return whether each stage of an earlier answer serves as it did then, or is away and must be waited for."""
        return bool(route) and all(
            (machine.loads[-1].model, machine.loads[-1].layers) == (load.model, load.layers)
            and load.model == model
            and not self.has_withdrawn(machine)
            and time.monotonic() < self.awaited_until.get(machine, 0.0)
            and _holds(machine, load, tokens)
            for machine, load in route.items()
        )


def _holds(machine: Machine, load: Load, tokens: int) -> bool:
    free = (machine.config.memory or machine.computer.memory) - load.model.parts.size().span_bytes(load.layers)
    return tokens * len(load.layers) * load.model.token_bytes <= SURE_KV_SHARE * free

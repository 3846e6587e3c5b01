"""Two or three machines behind one router, and all that their user knows: what was done, and what should hold."""

import hashlib
import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field

from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import SECONDS
from tests.faults.week.hub import Hub, repository_of
from tests.faults.week.model import LAYERS, Model
from tests.faults.week.pc import ON, Pc

NAMES = ("desk", "laptop", "attic")
OWN = "own"
"""The model in a file that only the founder has. The others are on the hub."""


class Violation(Exception):
    """An expectation of the user does not hold."""


@dataclass(eq=False)
class Conversation:
    pc: Pc
    """The machine whose gateway it uses. Caches are separate for each."""
    messages: list
    tools: list = field(default_factory=list)


@dataclass(frozen=True)
class Reply:
    conversation: Conversation
    prompt: list
    message: dict
    usage: dict | None = None
    at: float = 0.0
    route: tuple = ()
    """The hosts of the pipeline that has answered."""
    late_frames: int = 0


@dataclass
class Happenings:
    """The effects of the present step, for the checks that follow it."""

    step: Callable | None = None
    replies: list = field(default_factory=list)
    removed: list = field(default_factory=list)
    """Each machine and model's name for which `dsd rm` has succeeded."""
    lost_memory: list = field(default_factory=list)
    """The time and the cause of each event that may take the KV caches in a machine's memory."""
    is_starved: bool = False
    """Whether a machine has had no free memory."""


class Household:
    def __init__(self, directory, machines, source):
        with ExitStack() as stack:
            internet = stack.enter_context(closing(internet_or_skip(directory, "mount")))
            self.models = {name: Model(name) for name in ("first", "second", OWN)}
            on_hub = [model for name, model in self.models.items() if name != OWN]
            self.hub = stack.enter_context(closing(Hub(internet.public_host(), directory / "hub", on_hub)))
            home = internet.home()
            pcs = (Pc(home.host(), directory / name, self.hub.url, source) for name in NAMES[:machines])
            self.pcs = [stack.enter_context(closing(pc)) for pc in pcs]
            self.close = stack.pop_all().close
        self.founder = self.pcs[0]
        self.model = self.models["first"]
        self.own_file = self.founder.disk / "models" / f"{OWN}.gguf"
        self.user_files = {}
        """The SHA-256 of each of the user's files, by its path."""
        self.conversations = []
        self.day = 0
        self.requests = []
        """When each request began and ended."""
        self.absences = []
        """Each machine that the user has taken away, from when and until when it was back."""
        self.happened = Happenings()
        self.counts = Counter()
        """The counts of what the checks have seen, for the summary."""

    @property
    def running(self):
        return [pc for pc in self.pcs if pc.power == ON]

    @property
    def can_answer(self):
        return len(self.running) >= 2

    @property
    def has_room(self):
        return not any(pc.is_disk_tight for pc in self.pcs)

    @property
    def placement(self):
        return {pc: pc.layers for pc in self.running}

    def argument_for(self, name):
        """Return what the user types for a model."""
        return str(self.own_file) if name == OWN else f"{repository_of(self.models[name])}:F32"

    def keep(self, path):
        """Note that a file is the user's, as it is now."""
        self.user_files[path] = hashlib.sha256(path.read_bytes()).hexdigest()

    def leaves(self, pc, power):
        pc.power = power
        self.absences.append([pc, time.monotonic(), math.inf])

    def run(self, pc, *arguments):
        """Run a `dsd` command that has to succeed, and return its output."""
        done = pc.dsd(*arguments)
        if done.returncode:
            raise Violation(f"`dsd {' '.join(arguments)}` on {pc} exits with {done.returncode}: {done.stderr.strip()}")
        return done.stdout

    def wait_until(self, holds, what):
        """Poll `holds`. The limit only ends a run that hangs."""
        give_up_at = time.monotonic() + 2 * SECONDS
        while not holds():
            for pc in self.running:
                if pc.launcher.process.poll() is not None:
                    raise Violation(f"`dsd up` on {pc} has ended: {pc.launcher.output.strip().splitlines()[-1]}")
            if time.monotonic() > give_up_at:
                states = "; ".join(f"{pc} is {pc.state['phase']}: {pc.state['detail']}" for pc in self.running)
                raise Violation(f"the user waits in vain for {what}; {states}")
            time.sleep(0.2)

    def settle(self):
        """Wait until the machines that are on say that they serve, and, if they suffice, that the model is ready."""
        self.wait_until(self._is_settled, "the swarm to be ready")
        for absence in self.absences:
            if absence[0].power == ON:
                absence[2] = min(absence[2], time.monotonic())

    def _is_settled(self):
        with suppress(OSError):  # A gateway is still starting.
            placement = self.placement
            if not all(pc.has_started and layers for pc, layers in placement.items()):
                return False
            return not self.can_answer or all(self._sees(pc, placement) for pc in self.running)
        return False

    def _sees(self, pc, placement):
        _, swarm = pc.request("/v1/dsd/swarm")
        serving = {peer["name"]: range(*peer["layers"]) for peer in swarm["peers"] if peer["state"] == "serving"}
        is_moving = any(peer["next_layers"] for peer in swarm["peers"] if peer["name"] in serving)
        is_same = all(serving.get(each.name) == layers for each, layers in placement.items())
        reached = {0}
        for layers in sorted(placement.values(), key=lambda layers: layers.start):
            if layers.start in reached:
                reached.add(layers.stop)
        is_whole = LAYERS in reached and swarm["is_covered"]
        return is_same and is_whole and not (is_moving or swarm["waiting"] or swarm["next_model"])

"""Lives through a week: takes a step, lets the swarm settle, and runs every check."""

import time
from collections import Counter
from itertools import chain
from random import Random

from tests.faults.nat.programs import ROOT
from tests.faults.week.checks.answers import Answers
from tests.faults.week.checks.deadlines import Deadlines
from tests.faults.week.checks.files import Files
from tests.faults.week.checks.late_inputs import LateInputs
from tests.faults.week.checks.prefix_cache import PrefixCache
from tests.faults.week.checks.programs import Programs
from tests.faults.week.household import Happenings, Household, Violation
from tests.faults.week.steps import access, disk, links, memory, models, power, searching, talking  # noqa: F401 - they register
from tests.faults.week.steps.step import KINDS

CHECKS = (Answers, Files, PrefixCache, LateInputs, Deadlines, Programs)


class Week:
    """A seed decides the steps and the texts, and the number of machines: two if it is even, and three if odd."""

    def __init__(self, directory, seed, source=ROOT):
        self.household = Household(directory, 2 + seed % 2, source)
        self.close = self.household.close
        self.taken = []
        self.seconds = Counter()
        """The time that each kind of step has taken, with its checks."""
        self._directory = directory
        self._seed = seed
        self._checks = [check(self.household) for check in CHECKS]
        self._is_random = False

    def random_steps(self, count):
        """Yield steps, each of which is to be taken before the next."""
        self._is_random, random = True, Random(self._seed)
        for _ in range(count - 1):
            possible = {name: choices for name, kind in sorted(KINDS.items()) if (choices := kind.choices(self.household))}
            (name,) = random.choices(list(possible), [KINDS[name].weight for name in possible])
            yield " ".join(map(str, (name, *random.choice(possible[name]))))

    def live(self, steps):
        """Move in, and take steps such as "rm desk first". Yield a report for each step with a violation."""
        for step in chain(["move_in"], steps):
            if violations := self.take(step):
                yield self._report(violations)

    def take(self, step):
        """Take one step, and return the violations that follow it."""
        household, (name, *words) = self.household, step.split()
        pcs = {pc.name: pc for pc in household.pcs}
        household.happened, began_at = Happenings(KINDS[name].act), time.monotonic()
        self.taken.append(step)
        try:
            KINDS[name].act(household, Random(f"{self._seed} {len(self.taken)}"), *(pcs.get(word, word) for word in words))
            household.settle()
            violations = []
        except (Violation, OSError) as error:
            violations = [str(error)]
        violations += [line for check in self._checks for line in check.violations()]
        self.seconds[name] += time.monotonic() - began_at
        return violations

    def _report(self, violations):
        steps = f"--steps {len(self.taken)}" if self._is_random else f"--do '{', '.join(self.taken[1:])}'"
        lines = [
            f"seed {self._seed}, steps: {', '.join(self.taken)}",
            *(f"violation after step {len(self.taken)}, `{self.taken[-1]}`: {line}" for line in violations),
            f"logs: {self._directory}/*/data/dsd/home/dsd.log",
            f"replay: .venv/bin/python -m tests.faults.week --seeds {self._seed} {steps}",
        ]
        return "\n".join(lines)

"""Beside an earlier node, today's code chooses the split that the earlier code chooses from the same records."""

import pickle
import random
import subprocess
import sys
from dataclasses import astuple, replace

import pytest

from dsd_core.membership.profile import Profile
from dsd_core.pipelines.partition.members import SpanHolder
from dsd_core.pipelines.partition.split_choice import SplitChoice
from dsd_core.wire.profiles import profile_to_bytes
from testbed.placement.gaming_homes import HOMES, MODELS, HollowTarget
from tests.faults.home.test_mixed_placement import BEFORE_OBJECTIVE, BEFORE_SCORE, VALUED_BEFORE_OBJECTIVE
from tests.releases import environment, released

__all__ = ["released"]

STATED = {
    BEFORE_OBJECTIVE: {"rule": 0, "valued_context": VALUED_BEFORE_OBJECTIVE, "headless_lengths": frozenset()},
    "8752fe44": {"rule": 0},
    BEFORE_SCORE: {"rule": 1},
}
"""How the profiles of each release differ from today's, besides their lack of surcharges."""
CHOOSER = """
import pickle, sys
from dsd_core.pipelines.partition.members import SpanHolder, Speed
from dsd_core.pipelines.partition.split_choice import SplitChoice
from dsd_core.wire.profiles import profile_from_bytes

def choose(records, balances):
    members = [
        SpanHolder(peer, span, Speed(*speed), reach, bool(span), profile=profile_from_bytes(profile), gpu=gpu)
        for peer, span, speed, reach, profile, gpu in records
    ]
    split = SplitChoice(len(members[0].reach)).choose(members, balances=balances)
    return split and dict(split.spans)

pickle.dump([choose(*case) for case in pickle.load(sys.stdin.buffer)], sys.stdout.buffer)
"""


def random_members(machines, draw):
    """Return machines with noisy speeds, which start together or of which the first two serve at some cut."""
    count = len(machines[0].planner.reach)
    cut = draw.randrange(count // 4, 3 * count // 4)
    spans = draw.choice([[range(0)] * 3, [range(cut), range(cut, count), range(0)], [range(cut, count), range(cut), range(0)]])
    members, scale = [], draw.choice([1.0, 1.0, 0.02])  # The hosts' time for a stage decides only among fast machines.
    for machine, span in zip(machines, spans, strict=False):
        speed, planner = machine.speed.scaled(scale * draw.choice([1.0, draw.uniform(0.7, 1.4)])), machine.planner
        member = SpanHolder(machine.name, span, speed, planner.reach, is_serving=bool(span))
        members.append(replace(member, profile=planner.profile, gpu=machine.gpu))
    return members


def with_one_released(members, draw, stated):
    old = draw.choice(members)
    profile = replace(old.profile, surcharges=Profile().surcharges, **stated)
    return [replace(each, profile=profile) if each is old else each for each in members]


def record_of(member):
    return member.peer, member.span, astuple(member.speed), member.reach, profile_to_bytes(member.profile), member.gpu


def choose(members, balances):
    split = SplitChoice(len(members[0].reach)).choose(members, balances=balances)
    return split and dict(split.spans)


@pytest.fixture(scope="module")
def homes(tmp_path_factory):
    """The machines of each home for each model."""
    targets = [HollowTarget(model, tmp_path_factory.mktemp("hollow")) for model in MODELS]
    return [target.machines(home) for target in targets for home in (*HOMES, "16+12+8", "24+12+12")]


@pytest.mark.parametrize(("released", "stated"), STATED.items(), indirect=["released"], ids=["0.9.0", "0.10.0", "0.11.0"])
def test_both_releases_choose_the_same_split(released, stated, homes):
    draw = random.Random(0)
    upgraded = [(random_members(machines, draw), draw.random() < 0.2) for machines in homes for _ in range(6)]
    mixed = [(with_one_released(members, draw, stated), balances) for members, balances in upgraded]

    cases = pickle.dumps([(list(map(record_of, members)), balances) for members, balances in mixed])
    command = [sys.executable, "-s", "-c", CHOOSER]
    done = subprocess.run(command, input=cases, cwd=released, env=environment(released), stdout=subprocess.PIPE, check=True)
    theirs = pickle.loads(done.stdout)
    assert [choose(*case) for case in mixed] == theirs
    assert [choose(*case) for case in upgraded] != theirs, "the cases tell the two rules apart"

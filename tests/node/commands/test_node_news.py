"""The messages about a node in a volunteer's terminal, in `dsd-node status` and from the doctors."""

import json
from contextlib import ExitStack
from dataclasses import asdict, replace

import pytest
from click.testing import CliRunner

from dsd_client.cli.commands.home_swarm import with_home_swarm
from dsd_core.address import Address
from dsd_core.errors import NoPeers, UsageError
from dsd_core.local_state.node_files import STATE_FILE, NodeState
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import MachineInfo, PlacementInfo, State
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.private_json import write_json
from dsd_core.network.seeds import Seeds
from dsd_core.system import data_dirs
from dsd_node.__main__ import cli
from dsd_node.commands.node_news import MAX_WORK_PAUSE_SECONDS, NodeNews
from dsd_node.commands.standing import with_drafter_standing, with_standing
from dsd_node.directory_lock import DirectoryLock
from tests.core.membership.conftest import HOLDING, record_of

EMPTY = NodeState("127.0.0.1:4100", Identity.ephemeral().peer_id)
READY = "'tiny' is ready; all 8 layers are served"


def node(first, end, name="", **changes):
    holding = replace(HOLDING, model="tiny", span=range(first, end), num_layers=8)
    return record_of(Identity.ephemeral(), holding=holding, machine=MachineInfo(name), **changes)


FIRST, LAST = node(0, 5), node(5, 8, "attic")


@pytest.mark.parametrize(
    ("own", "others", "model", "use"),
    [
        (FIRST, [], "no node holds layers 5:8 of 'tiny'", "unused until"),
        (FIRST, [node(5, 8, state=State.JOINING)], "layers 5:8 of 'tiny' are still loading", "unused until"),
        (FIRST, [LAST], READY, "needed"),
        (FIRST, [LAST, node(0, 5)], READY, "in a pipeline"),
        (node(0, 5, placement=PlacementInfo(is_spare=True)), [FIRST, LAST], READY, "spare"),
        (node(6, 8), [FIRST, LAST], READY, "unused; no pipeline can run through layers 6:8"),
    ],
)
def test_a_node_knows_what_the_swarm_lacks_and_whether_it_is_needed(own, others, model, use):
    state = with_standing(EMPTY, own, [own, *others], [])
    assert (state.model.startswith(model), state.use.startswith(use)) == (True, True), state
    assert (state.is_ready, state.is_used) == (model == READY, not use.startswith("unused"))


ANY_SPAN, TWO_LAYERS = bytes(range(8, 0, -1)), bytes([2] * 7 + [1])
GROWING = node(0, 5, placement=PlacementInfo(next_span=range(6)))


@pytest.mark.parametrize(
    ("placement", "first", "awaited"),
    [
        (PlacementInfo(reach=ANY_SPAN), FIRST, "it will copy a stage"),
        (PlacementInfo(reach=ANY_SPAN, next_span=range(5)), FIRST, "it is fetching layers 0:5"),
        (PlacementInfo(reach=TWO_LAYERS), GROWING, "will move once they are idle"),
        (PlacementInfo(reach=TWO_LAYERS), FIRST, "no stage fits its memory"),
        (PlacementInfo(), FIRST, "machines with the layers around its own"),
    ],
)
def test_an_unused_node_says_what_it_awaits(placement, first, awaited):
    own = node(6, 8, placement=placement)
    assert awaited in with_standing(EMPTY, own, [own, first, LAST], []).use


@pytest.mark.parametrize(
    ("target", "stages", "has_drafted", "use"),
    [
        (HOLDING, [], False, "unused until one does"),
        (HOLDING, [FIRST], False, "unused until the model is ready"),
        (HOLDING, [FIRST, LAST], False, "unused; it awaits a client with --drafter swarm"),
        (HOLDING, [FIRST, LAST], True, "in use"),
        (replace(HOLDING, manifest_hash="0" * 64), [FIRST, LAST], False, "unused; it drafts for a model that the swarm no"),
    ],
)
def test_a_drafter_says_whether_anyone_uses_it(target, stages, has_drafted, use):
    state = with_drafter_standing(EMPTY, target, stages, [], has_drafted=has_drafted)
    assert (state.use.startswith(use), state.is_used) == (True, has_drafted), state


def told(*steps):
    """Return the lines for steps of (state, missed machine, seconds)."""
    lines, now = [], 0
    news = NodeNews(lines.append)
    for state, missed, seconds in steps:
        for _ in range(seconds):
            news.tell(state, missed, now := now + 1)
    return lines


ALONE, WHOLE = with_standing(EMPTY, FIRST, [FIRST], []), with_standing(EMPTY, FIRST, [FIRST, LAST], [])
LEFT = with_standing(EMPTY, FIRST, [FIRST], [Departure(LAST, 0.0)])


def test_each_change_is_one_line():
    lines = told((ALONE, "", 60), (WHOLE, "", 60), (LEFT, "attic", 60), (WHOLE, "", 60))
    assert lines == [
        "waiting: no node holds layers 5:8 of 'tiny'; add a machine",
        f"model: {READY}",
        "this node: needed; the model stops without it",
        f"waiting: {LEFT.model}",
        f"model: {READY}",
    ]
    assert LEFT.model.startswith("attic (layers 5:8) stopped answering at ")


def test_a_machine_that_comes_and_goes_is_named_once_without_advice_for_dsd_up():
    lines = told(*[(WHOLE, "", 5), (LEFT, "attic", 5)] * 50)
    assert lines[-1] == "warning: attic keeps leaving and returning; more machines would let the swarm do without it"
    assert len(lines) < 10


def test_the_work_is_told_at_once_and_then_ever_more_rarely():
    lines = told(*((replace(WHOLE, work=f"{count} requests"), "", 1) for count in range(1, 3 * int(MAX_WORK_PAUSE_SECONDS))))
    served = [line for line in lines if line.startswith("served: ")]
    assert served[:3] == ["served: 1 requests", "served: 11 requests", "served: 31 requests"]
    assert len(served) < 15


def test_commands_find_a_running_node_but_not_a_killed_one(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    directory, nothing = data_dirs.of_node(4100), {"join": (), "data_dir": None, "insecure_loopback": False}
    write_json(directory / STATE_FILE, asdict(WHOLE))
    with DirectoryLock(directory) as lock:
        lock.take()
        printed = CliRunner().invoke(cli, ["status"], catch_exceptions=False).output
        assert f"model: {READY}\nthis node: needed; the model stops without it\nserved: 0 requests and 0 tokens in " in printed
        [found] = json.loads(CliRunner().invoke(cli, ["status", "--json"]).output)["nodes"]
        assert (found["data_dir"], found["is_used"]) == (str(directory), True)
        assert Seeds.parse(with_home_swarm(nothing)["join"]).peers == ((Address("127.0.0.1", 4100), WHOLE.peer_id),)
    assert with_home_swarm(nothing) == nothing
    with pytest.raises(NoPeers, match="no node is running on this machine; run `dsd-node start`"):
        CliRunner().invoke(cli, ["status"], catch_exceptions=False)


def test_a_client_names_the_node_that_it_uses_and_never_chooses_between_swarms(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    first, second = data_dirs.of_node(4100), data_dirs.of_node(4101)
    nothing = {"join": (), "data_dir": None, "insecure_loopback": False}
    with ExitStack() as running:
        for directory in first, second:
            write_json(directory / STATE_FILE, asdict(WHOLE))
            running.enter_context(DirectoryLock(directory)).take()
        assert with_home_swarm(nothing)["join"]
        assert capsys.readouterr().err == f"note: this uses the swarm of the node in {first}; --join names another\n"

        private = Seeds.parse([JoinCode.generate().encode()])
        LastSwarm(second).keep(JoinToken(((Address("127.0.0.1", 4101), WHOLE.peer_id),), private.swarm, private.secret))
        with pytest.raises(UsageError, match="nodes are in different swarms; name one with --join"):
            with_home_swarm(nothing)

"""Two invariants of placement: no node pauses the model of its own accord, and a public swarm keeps a replica."""

from collections.abc import Callable

from dsd_node.placement.current_model import Cause, Move
from dsd_node.placement.moves import Mover
from testbed.simulation.loop import PROCESS
from testbed.simulation.world import World


def forbid_unordered_pauses(world: World, is_excused: Callable[[], bool] = lambda: False) -> None:
    """Report each move that takes the last pipeline down, unless it `is_excused` by a fault or an owner's order."""
    begin = Mover.begin

    def check_and_begin(mover: Mover, move: Move) -> None:
        machine = PROCESS.get().machine
        if move.cause in (Cause.SPLIT, Cause.DEMAND) and world.pipelines() and not is_excused():
            others = [each for each in world.machines.values() if each is not machine]
            world.require(world.pipelines(among=others), f"{machine} pauses the model without an order")
        begin(mover, move)

    world.patches.function(Mover, "begin", check_and_begin)


def forbid_needless_stages(world: World) -> None:
    """Check a settled public swarm in which any two machines hold the model with the context that their owners ask for."""
    fewest = min(map(len, world.pipelines()), default=0)
    world.require(fewest <= 2, "the public swarm has made a stage of a machine that could be a replica")


def require_replica(world: World) -> None:
    """Check a settled public swarm of three or more machines, of which any two hold the model with nearly its best context."""
    world.require(len(world.pipelines()) > 1, "the public swarm has given up its replica for a slightly longer context")

"""The phases of a node. Its server, gossip, relay and upkeep run in all of them; only its span comes and goes.

a start              STARTING -> SERVING
a move or a switch   SERVING -> DRAINING -> MOVING -> SERVING
a shortage's end     the same, with a new plan while MOVING
--idle-unload        SERVING -> DRAINING -> MOVING -> UNLOADED -> WAKING -> SERVING
a stop               SERVING or UNLOADED -> LEAVING -> STOPPED
any kind of pause    SERVING or UNLOADED -> LEAVING -> PAUSED -> STARTING; a load is given up
"""

from enum import Enum, auto


class NodePhase(Enum):
    STARTING = auto()
    """The node chooses and loads its first span, also after a pause."""
    SERVING = auto()
    DRAINING = auto()
    """The running requests finish. The stage tells new ones to wait."""
    MOVING = auto()
    """The node unloads its span, loads the next if there is one, and waits for its neighbours. No session can start."""
    UNLOADED = auto()
    """The node keeps its place in the swarm without a span."""
    WAKING = auto()
    """The node loads that span again, for a request."""
    LEAVING = auto()
    """The node serves on while its peers take over, and then drains."""
    STOPPED = auto()
    PAUSED = auto()
    """The node has no span and no place in a pipeline. Its record is that of a relay."""

    @property
    def has_left(self) -> bool:
        return self in (NodePhase.STOPPED, NodePhase.PAUSED)

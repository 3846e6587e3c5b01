"""Times a recorded answer on simulated machines: the real session and policy get its drafts and verdicts, in virtual time.

A relaxed token is replayed as the target's choice, so it saves time only if its draft is in flight by then. Drafts after a
rejected one were not recorded; they are wrong, and get the confidences of the answer's other positions.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from dsd_core.speculation.drafting.contexts import Candidates
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.policy import Lookahead, Plain
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.gpu_profiles import LINKS, PROFILES
from testbed.emulation.gpu_world import FREE_HOST, Gpus, GpuWorld
from testbed.emulation.virtual_time import RIGHT, Acceptance

POLICIES: Mapping[str, Callable[[], Lookahead]] = {
    "off": Plain,
    "blocking": BlockingPolicy,
    "chains": partial(Streaming, candidates=1),
    "default": Streaming,
}
MACHINES, PROFILE, LINK = 3, PROFILES["dense"], LINKS["unlimited"]
# The client is in the first home, so three of a round's four hops cross the internet.
THREE_HOMES = Gpus(PROFILE, (1 / MACHINES,) * MACHINES, delay=LINK.delay_ms * 3 / 4, host=FREE_HOST)


class _Replay(GpuWorld):
    def __init__(self, policy: Lookahead, completion: Sequence[TokenId], drafts: Sequence[Candidates], homes: Gpus) -> None:
        self._drafts, self._completion = drafts, completion
        beliefs = [candidates[0].confidence if candidates else 0.0 for candidates in drafts]
        super().__init__(policy, Acceptance([0] * (len(completion) + 1), beliefs * 2, beliefs), homes)
        self._advertised_costs = replace(self._advertised_costs, on_gpus=homes.profile in PROFILES.values())

    def _candidates(self, position: int, right: bool, count: int) -> list[DraftedToken]:
        if not right or position >= len(self._drafts):
            return super()._candidates(position, False, count)
        return [
            DraftedToken(RIGHT if draft.token == self._completion[position] else TokenId(number), draft.confidence)
            for number, draft in enumerate(self._drafts[position][:count], 1)
        ]


def replayed_seconds(completion: Sequence[TokenId], drafts: Sequence[Candidates], mode: str) -> float:
    """Return the time from a completion's first token to its last, for a new client in a mode of POLICIES."""
    if len(completion) < 2:
        return 0.0
    replay = _Replay(POLICIES[mode](), completion, drafts, THREE_HOMES)
    return replay.run(len(completion)).milliseconds * (len(completion) - 1) / 1000

"""Drive the real decoding `Session` against a fake target, and print each round. It needs no model and no network.

    python examples/rounds.py

docs/SPECULATION.md explains the output. Unlike the other examples, this one uses internal modules.
"""

import heapq
from itertools import count

from dsd_core.speculation import events
from dsd_core.speculation.frames import ComputeTime, Frame, Verdict
from dsd_core.speculation.ids import ROOT, LaneId, TokenId
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.policy import Lookahead, Plain
from dsd_core.speculation.schedules.streaming import Streaming
from dsd_core.speculation.session import Session, SessionConfig

TARGET = "Story: the quick brown fox jumps over a lazy dog and runs home".split()  # noqa: SIM905
DRAFTER = [word.replace("over", "under") for word in TARGET]  # It is wrong once.
WORDS = [*TARGET, "under", "?"]
"""The vocabulary. The target says "?" after a text that is not its own."""
ROUND_TRIP, STAGE, DRAFT_STEP = 0.100, 0.010, 0.010
"""Seconds: from sending a frame to its verdicts, of one stage's pass, and of drafting one token."""


def verify(frame: Frame, texts: dict[int, list[str]]) -> tuple[Verdict, ...]:
    """The pipeline: return the target's next token after each row. `texts` is its KV cache, with each row's text."""
    verdicts = []
    for row in frame.nodes:
        text = texts[row.id] = [*texts[row.parent], WORDS[row.token]]
        word = TARGET[len(text)] if text == TARGET[: len(text)] else "?"
        if row.wants_verdict:
            verdicts.append(Verdict(row.id, TokenId(WORDS.index(word)), margin=1.0))
    return tuple(verdicts)


def draft(session: Session, request: events.Draft) -> events.Drafted:
    """The drafter: continue each of the requested parents by `steps` tokens."""
    proposals = []
    for parent in request.parents:
        words = DRAFTER[session.tree[parent].position + 1 :][: request.steps]
        proposals.append([tuple(events.DraftedToken(TokenId(WORDS.index(word)), confidence=0.9) for word in words)])
    return request.answered(proposals)


def answer(policy: Lookahead) -> float:
    """Generate the target's text, and return the seconds that it took on a virtual clock."""
    session = Session(policy, SessionConfig(capacity=64, draft_slack=32))
    texts: dict[int, list[str]] = {ROOT: []}
    agenda: list[tuple[float, int, events.Event]] = []
    order, now = count(), 0.0

    def after(seconds: float, event: events.Event) -> None:
        heapq.heappush(agenda, (now + seconds, next(order), event))

    after(0.0, events.Ask([TokenId(0)], max_new_tokens=len(TARGET) - 1))
    while True:
        if session.deadline is not None and session.deadline < agenda[0][0]:
            after(max(session.deadline - now, 0.0), events.Tick())
        now, _, event = heapq.heappop(agenda)
        for action in session.step(event, now):  # The session only decides. A real client acts over gRPC instead.
            match action:
                case events.OpenLane():
                    after(0.0, events.LaneOpened(LaneId(0)))
                case events.Draft():
                    after(DRAFT_STEP * action.steps, draft(session, action))
                case events.Send():
                    print(f"{1000 * now:5.0f} ms  send  ", *(WORDS[row.token] for row in action.frame.nodes))
                    time = ComputeTime(total=2 * STAGE, slowest=STAGE)
                    after(ROUND_TRIP, events.VerdictsArrived(action.lane, verify(action.frame, texts), time))
                case events.Emit():
                    committed = (f"{WORDS[each.token]} ({each.origin.value})" for each in action.tokens)
                    print(f"{1000 * now:5.0f} ms  commit", *committed)
                case events.Finish():
                    return now


if __name__ == "__main__":
    for name, policy in {"off": Plain(), "blocking": BlockingPolicy(3), "streaming": Streaming(candidates=1)}.items():
        print(f"--speculation {name}")
        print(f"{name} took {1000 * answer(policy):.0f} ms\n")

"""After a fault, the workers' link is back by the second answer. If an answer still has no late inputs, the status says why."""

import re

from tests.faults.week.household import Violation
from tests.faults.week.steps import talking

NO_LINK, NO_LINK_IN_ANSWER = "have no link between their workers", "the workers had no link"
REASON = re.compile(r"late inputs (?:were off: .*? because|are off.*?:) ((?:\S+ ){4})")
CHECKED_ANSWERS = 2


class LateInputs:
    def __init__(self, household):
        self._household = household
        self._route = None
        self._answers = 0
        """The steps with answers on that route since the latest fault."""

    def violations(self):
        household = self._household
        if household.happened.step.__module__ != talking.__name__:
            self._route = None
            return
        replies = [reply for reply in household.happened.replies if reply.route]
        if not replies or any(pc.unloads for pc in household.running):  # An unload may end the link at any moment.
            return
        reply = replies[-1]
        self._answers = self._answers + 1 if reply.route == self._route else 1
        self._route = reply.route
        if self._answers > CHECKED_ANSWERS or len(reply.route) < 2:
            return
        if reply.late_frames:
            household.counts["answers with late inputs after a fault"] += 1
            return
        try:
            yield from self._without_late_inputs(reply.conversation.pc)
        except Violation as violation:
            yield str(violation)

    def _without_late_inputs(self, pc):
        household = self._household
        if (said := self._status(pc)) is None:
            return
        if reason := REASON.search(said):
            household.counts[f"answers without late inputs after a fault: {reason[1]}"] += 1
        else:
            yield f"an answer on {pc} has had no late inputs, and `dsd status --details` gives no reason: {said}"
        if self._answers == 1:
            household.wait_until(lambda: NO_LINK not in (self._status(pc) or ""), "the workers' link after one answer")
        elif NO_LINK in said or NO_LINK_IN_ANSWER in said:
            yield f"the workers' link is not back by the second answer on {pc}: {said}"

    def _status(self, pc):
        """Return the status in one line, or None if it is that of another pipeline."""
        names = {each.host.ip: each.name for each in self._household.pcs}
        said = " ".join(self._household.run(pc, "status", "--details").split())
        return said if f"pipeline: {' -> '.join(map(names.get, self._route))}" in said else None

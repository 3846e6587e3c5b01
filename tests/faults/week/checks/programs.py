"""No node or gateway crashes, or logs a traceback."""

import re

TROUBLE = re.compile(r"^.*(?:stopped, and starts again|Traceback).*$", re.MULTILINE)


class Programs:
    def __init__(self, household):
        self._household = household
        self._seen = {pc: set() for pc in household.pcs}

    def violations(self):
        for pc in self._household.pcs:
            found = set(TROUBLE.findall((pc.home / "dsd.log").read_text()))
            for line in sorted(found - self._seen[pc]):
                yield f"the log of {pc} says: {line}"
            self._seen[pc] |= found

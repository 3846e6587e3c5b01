"""No wait runs into its deadline while all machines are healthy. `expiries.py` counts those that do."""

import json

MIN_SECONDS = 1.0
"""Shorter waits pace the work, like a batch's window. No user sits through them."""
BUSY_PRESSURE, BUSY_SECONDS = 0.5, 15.0
"""If processes wait for a core so much of the time, the host alone can make a wait of up to this length expire."""
EXCUSED_BY_LOAD = "short deadlines expired on a busy host"
BY_DESIGN = {
    "CompletionGroup._next_event": "it times the keep-alive comments of a response",
    "KvWaits.poll": "it is a long poll that reports a queued request's position, and an admission ends it at once",
}
"""The waits whose normal end is their deadline, each with the reason."""


class Deadlines:
    def __init__(self, household):
        self._household = household
        self._seen = dict.fromkeys(household.pcs, 0)

    def violations(self):
        for pc in self._household.pcs:
            lines = pc.expiries.read_text().split("\n")[self._seen[pc] : -1]
            self._seen[pc] += len(lines)
            for expiry in map(json.loads, lines):
                wait, began_at, ended_at = expiry["wait"], expiry["began_at"], expiry["ended_at"]
                if ended_at - began_at < MIN_SECONDS:
                    continue
                if wait in BY_DESIGN:
                    self._household.counts[f"deadlines expired by design: {wait}"] += 1
                    continue
                absences = self._household.absences
                is_away = any(other is not pc and left < ended_at and began_at < back for other, left, back in absences)
                if is_away or self._household.happened.is_starved:
                    self._household.counts[f"deadlines expired with a machine away or without memory: {wait}"] += 1
                elif expiry["cpu_pressure"] > BUSY_PRESSURE and ended_at - began_at < BUSY_SECONDS:
                    self._household.counts[f"{EXCUSED_BY_LOAD}: {wait}"] += 1
                else:
                    yield f"on {pc}, {wait} ran into its deadline after {ended_at - began_at:.0f} s, with all machines healthy"

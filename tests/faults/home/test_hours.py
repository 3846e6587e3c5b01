"""A machine outside its `--hours` serves nothing, but still uses the swarm."""

import time

from tests.faults.home.machines import MODEL, lan
from tests.faults.nat.programs import wait_until

__all__ = ["lan"]

QUESTION = "Mia has 3 shells and finds 4 more. How many shells does she have?"


def test_a_machine_that_joins_with_a_code_outside_its_hours_chats_with_the_others(lan):
    desktop, laptop = lan.machine("desktop", "0.5"), lan.machine("laptop")
    code = desktop.up(MODEL).code
    hour = (time.localtime().tm_hour + 12) % 24
    up = laptop.up("--join", code, f"--hours={hour}-{hour + 1}")
    up.wait_for(f"it serves from {hour:02}:00")
    up.wait_for("^ready: ")
    wait_until(lambda: laptop.state["model"])  # The chat reads this file, which lags by 0.2 s.
    assert "3 + 4 = 7" in laptop.dsd("chat", QUESTION, "--max-new-tokens", "40").stdout
    assert laptop.peers() == ["desktop"]

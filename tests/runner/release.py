"""The fixed list that `make release` runs after `make test`. After a change to it, commit its times with `make durations`."""

from tests.releases import RELEASES
from tests.runner.jobs import Job
from tests.tiers import Lane

BUDGET_SECONDS = 12 * 60
"""With the ten minutes that `make test` may take, it leaves a slower machine eight of the release's 30 minutes."""
PREVIOUS = RELEASES[-1]


def _job(file: str, group: str, keywords: str = "", lane: Lane = Lane.COMPUTING) -> Job:
    return Job(f"tests/{file}", group, lane, keywords=keywords)


LIST = {
    "exactness": [
        _job("client/session/test_exactness.py", "sessions"),
        _job("faults/gguf/test_exactness.py", "gguf"),
        _job("faults/gguf/test_smollm2.py", "gguf"),
    ],
    "failover": [
        _job("faults/test_failover.py", "failover"),
    ],
    "the previous release": [
        _job("faults/test_releases.py", "releases", PREVIOUS),
    ],
    "stored formats": [
        _job("stored_formats", "test"),
    ],
    "the installer": [
        _job("faults/install/test_installer.py", "install"),
    ],
    "the manual's commands": [
        _job("faults/install/test_first_steps.py", "install"),
        _job("faults/nat/test_club_recipes.py", "nat", "paused_founder"),
    ],
}
JOBS = [job for jobs in LIST.values() for job in jobs]

"""`dsd-client bench --report` on a machine that runs `dsd up`."""

import sys

from tests.faults.home.machines import MODEL, lan  # noqa: F401

# ruff: noqa: F811


def test_the_report_needs_no_flag_to_find_the_home_cluster(lan):
    desktop = lan.machine("desktop", memory="1")
    up = desktop.up(MODEL)
    up.wait_for("^ready: ")
    desktop.program = [sys.executable, "-m", "dsd_client"]
    done = desktop.dsd("bench", "--report", "--limit", "1", "--max-new-tokens", "8")
    assert done.returncode == 0, done.stderr
    report = (desktop.directory / "dsd-report.md").read_text("utf-8")
    assert "| streaming (the default) |" in report
    assert [secret for secret in ("desktop", up.code, desktop.host.ip) if secret in report] == []

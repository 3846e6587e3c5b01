"""Runs `dsd doctor`."""

import click

from dsd_core.cli import command
from dsd_core.errors import DsdError
from dsd_core.network import private_file
from dsd_launcher.doctor.diagnosis import diagnose
from dsd_launcher.doctor.examination import check_volunteers_nodes, check_without_setup, examine
from dsd_launcher.doctor.report import render_report
from dsd_launcher.home import Home
from dsd_node.commands.findings import has_no_errors, print_findings, print_json

REPORT_FILE = "doctor-report.md"


def doctor(home: Home, *, as_json: bool) -> bool:
    """Print the findings and write the report. Return True if none is an error. Raises UsageError for a damaged setup."""
    if (setup := home.read_setup()) is None:
        found = check_without_setup(home)
        if as_json:
            print_json(found, report=None)
        else:
            print_findings(found)
        return has_no_errors(found)
    facts = command.run(examine(home, setup, home.read_state() if home.is_running() else None))
    found, path = [*diagnose(facts), *check_volunteers_nodes(home)], None
    try:
        private_file.replace(home.directory / REPORT_FILE, render_report(setup, facts, found).encode())
        path = str(home.directory / REPORT_FILE)
        closing = f"For a bug report, attach {path}. It has no codes, keys, prompts or public addresses."
    except DsdError as error:  # A full disk is one of the things to diagnose.
        closing = f"No report was written: {error}"
    if as_json:
        print_json(found, report=path)
    else:
        print_findings(found)
        click.echo(f"\n{closing}")
    return has_no_errors(found)

"""Runs `dsd doctor` and `dsd-node doctor`. They differ only in that the second can describe a node by its options."""

from collections.abc import Mapping
from typing import Any

import click
from click.core import ParameterSource

from dsd_core.address import Address
from dsd_core.cli import command
from dsd_core.errors import DsdError
from dsd_core.local_state.home_files import Phase
from dsd_core.local_state.node_files import running_nodes
from dsd_core.network import private_file
from dsd_launcher.doctor.diagnosis import diagnose
from dsd_launcher.doctor.examination import examine
from dsd_launcher.doctor.report import render_report
from dsd_launcher.doctor.subject import Subject, of_home, of_new_machine, of_plain_node
from dsd_launcher.home import Home
from dsd_launcher.instance import Instance
from dsd_launcher.instance_choice import choose_instance
from dsd_launcher.saved_setup import require_valid_options
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.findings import has_no_errors, print_findings, print_json
from dsd_node.commands.node_options import node_config
from dsd_node.commands.option_table import NODE_OPTIONS
from dsd_node.commands.saved_options import with_saved_options

REPORT_FILE = "doctor-report.md"


def examine_instance(instance: Instance, *, as_json: bool) -> None:
    """Examine a `dsd up` or a plain node with its saved options. Exits with 1 if something is wrong. Raises UsageError."""
    if not isinstance(instance, Home):
        arguments = ["doctor", f"--data-dir={instance.directory}", *(["--json"] if as_json else [])]
        node_cli.main(arguments, prog_name="dsd", standalone_mode=False, windows_expand_args=False, obj=examine_node)
    elif setup := instance.read_setup():
        require_valid_options(setup.options)
        _run(of_home(instance, setup, instance.read_state() if instance.is_running() else None), as_json=as_json)
    else:
        _run(of_new_machine(instance), as_json=as_json)


def examine_node(given: Mapping[str, Any]) -> None:
    """Do the same for the node that the arguments of `dsd-node doctor` describe, or else for the one that this machine has."""
    source_of = click.get_current_context().get_parameter_source
    typed = {flag for flag, option in NODE_OPTIONS.items() if source_of(option.name) is ParameterSource.COMMANDLINE}
    is_described = bool(typed or given["listen"] or given["join"] or given["model"])
    instance = Home() if is_described and not given["data_dir"] else choose_instance(given["data_dir"])
    if not isinstance(instance, Home):
        given = {**given, "data_dir": instance.directory}
    elif instance.setup_file.exists() and (not is_described or _has_port(instance, node_config(given).listen.port)):
        click.echo("note: this is about `dsd up`; to check another node, give it a --listen port", err=True)
        examine_instance(instance, as_json=given["json"])
        return

    config, saved = with_saved_options(given)
    is_trial = config.data_dir is None or typed & {"model", "layers"}
    running = None if is_trial else next(iter(running_nodes(config.data_dir).values()), None)
    if running is None and config.model is None:
        click.echo("note: this is about the toy model; `dsd-node doctor --model MODEL` checks another", err=True)
    _run(of_plain_node(config, saved.current if saved else {}, running), as_json=config.json)


def _has_port(home: Home, port: int) -> bool:
    state = home.read_state()
    return home.is_running() and state.phase != Phase.USING and bool(state.listen and Address.parse(state.listen).port == port)


def _run(subject: Subject, *, as_json: bool) -> None:
    if not command.run(doctor(subject, as_json=as_json)):
        raise SystemExit(1)


async def doctor(subject: Subject, *, as_json: bool) -> bool:
    """Print the findings and write the report. Return True if none is an error."""
    facts = await examine(subject)
    found, path, closing = diagnose(facts), None, ""
    if subject.directory:
        try:
            private_file.replace(subject.directory / REPORT_FILE, render_report(subject.setup, facts, found).encode())
            path = str(subject.directory / REPORT_FILE)
            closing = f"\nFor a bug report, attach {path}. It has no codes, keys, prompts or public addresses.\n"
        except DsdError as error:  # A full disk is one of the things to diagnose.
            closing = f"\nNo report was written: {error}\n"
    if as_json:
        print_json(found, report=path)
    else:
        print_findings(found)
        click.echo(closing, nl=False)
    return has_no_errors(found)

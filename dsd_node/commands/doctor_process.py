"""Hands `dsd-node doctor` over to the one doctor. That also calls a swarm as a client, so it belongs to the launcher."""

import json

import click

from dsd_core.cli.grouped_help import GroupedCommand

ARGUMENTS_VARIABLE = "_DSD_DOCTOR_ARGUMENTS"
"""The variable that holds the arguments as JSON. They may include a join code, and other users can read a command line."""
STOP_SECONDS = 10.0
"""How long an interrupted doctor gets to undo its port mappings."""


class DoctorCommand(GroupedCommand):
    """A command that keeps its arguments as they were typed, in its context's `meta`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[ARGUMENTS_VARIABLE] = json.dumps(args)
        return super().parse_args(ctx, args)


async def run_doctor(context: click.Context) -> int:
    """Run the doctor with the arguments of a `DoctorCommand`, and return its exit code."""
    from dsd_core.cli.child_process import start_child, stop_child

    child = await start_child("dsd_launcher.doctor", env={ARGUMENTS_VARIABLE: context.meta[ARGUMENTS_VARIABLE]})
    try:
        return await child.wait()
    finally:
        await stop_child(child, STOP_SECONDS)

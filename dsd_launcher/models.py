"""`dsd models`: the models of the swarm, of this machine and of the catalogue."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from itertools import groupby

from dsd_core.sizes import format_bytes
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_launcher.disk import disk_usage, print_disk_usage
from dsd_launcher.home import Home
from dsd_launcher.output import printable, show
from dsd_launcher.swarm_machines import ask_for_records, own_machine, running_machines, seeds_of
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.wording import count_of
from dsd_node.switching.choices import CATALOGUED, SWARM, ModelChoice, list_choices
from dsd_node.switching.fit import fast_budgets, total_budgets

HEADINGS = {SWARM: "in the swarm:", CATALOGUED: "catalogue:"}
FITS = {True: "fits", False: "too large", None: "may fit"}
FIT_WIDTH = 12
MAX_NAME_COLUMN = 60
"""Longer names push only their own line to the right."""
ROUGH = "Without a plan below it, a model's fit is rough, by its size. `dsd plan NAME` reads its header, and plans it."


def print_models(home: Home, *, as_json: bool, is_default_home: bool) -> None:
    seeds = seeds_of(home, is_default_home=is_default_home)
    records, disk = ask_for_records(seeds), disk_usage(home)
    running = running_machines(home, records)
    machines = running or [each for each in [own_machine(home.read_setup())] if any(total_budgets([each]))]
    choices = list_choices(records, seeds.anchor, machines)
    switching = [machine for machine in machines if machine.follows_switches]
    if as_json:
        memory = [machine.stated_bytes for machine in switching] if running else []
        listed = {"machines": len(memory), "memory_bytes": sum(memory), "models": list(map(asdict, choices))}
        own_bytes = 0 if running else sum(total_budgets(machines))
        show(json.dumps({**listed, "own_memory_bytes": own_bytes or None, "disk": disk}))
        return
    width = min(MAX_NAME_COLUMN, max(len(choice.name) for choice in choices))
    drafts_width = min(MAX_NAME_COLUMN, max(len(_drafts(choice)) for choice in choices))
    show(f"  {'':{width}}  {'size':>9}  {'fit':{FIT_WIDTH}}  drafts")
    for source, group in groupby(choices, key=lambda choice: choice.source):
        show(HEADINGS.get(source, f"on this machine ({source}):"))
        for choice in group:
            show(printable(_line(choice, width, drafts_width, knows_memory=bool(machines))))
            if choice.summary:
                show(printable(f"      {choice.summary}"))
    print_disk_usage(disk, width)
    if running:
        swarm = f"{count_of(len(switching), 'machine')} with {_memory(switching)}"
        show(f"\nThe fit is for the swarm's {swarm}. `dsd use NAME` switches.\n{ROUGH}")
    elif machines:
        show(f"\nThe fit is for this machine alone, with {_memory(machines)}. `dsd up NAME` serves a model.\n{ROUGH}")
    else:
        show("\nNo machine of a swarm answers, so the fit is unknown. `dsd up NAME` serves a model.")


def _memory(machines: Sequence[SwarmMachine]) -> str:
    on_gpus = sum(fast_budgets([machine for machine in machines if machine.resources.gpus]))
    in_ram = sum(total_budgets(machines)) - on_gpus
    return f"{format_bytes(on_gpus)} on GPUs and {format_bytes(in_ram)} of RAM" if on_gpus else f"{format_bytes(in_ram)} of RAM"


def _drafts(choice: ModelChoice) -> str:
    if not choice.is_supported:
        return ""
    drafter = "?" if choice.drafter is None else choice.drafter or "recall"
    return f"{drafter}, {choice.draft_head} head" if choice.draft_head else drafter


def _fit(choice: ModelChoice) -> str:
    return "fits, spills" if choice.fits and choice.spills else FITS[choice.fits]


def _line(choice: ModelChoice, width: int, drafts_width: int, *, knows_memory: bool) -> str:
    size = format_bytes(choice.size_bytes) if choice.size_bytes else "?"
    known_fit = _fit(choice) if knows_memory and choice.is_supported else ""
    fit = known_fit if choice.is_supported else "unsupported"
    title = choice.title if choice.name in CATALOGUE else choice.missing_library
    rest = f"{_drafts(choice):{drafts_width}}  {title}" if choice.is_supported else title
    return f"{'*' if choice.is_current else ' '} {choice.name:{width}}  {size:>9}  {fit:{FIT_WIDTH}}  {rest}".rstrip()

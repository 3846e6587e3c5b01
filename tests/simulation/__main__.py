"""Run random swarms on the virtual clock: `python -m tests.simulation --seeds 200 --steps 1000`."""

import gc
import logging
import os
import subprocess
import sys
import time
from collections import Counter

import click

from testbed.simulation.loop import PROCESS


@click.command(help=__doc__)
@click.option("--seed", "first", default=0, show_default=True, help="The first seed.")
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="The number of seeds.")
@click.option("--steps", default=1000, show_default=True, help="The steps of each seed.")
@click.option("--only", "kinds", multiple=True, metavar="STEP", help="Take only this kind of step, besides repairs.")
@click.option("--mix", metavar="NAME", help="Take only the kinds of step that test one promise.")
@click.option("--log", "level", type=click.Choice(["info", "debug"]), help="Print the steps, and the logs of all machines.")
def main(first: int, seeds: int, steps: int, kinds: tuple[str, ...], mix: str | None, level: str | None) -> None:
    from tests.simulation.random_run import ABSENCE, MIXES, WEIGHTS, WHOLE_MODELS, run_seed

    if mix and mix not in MIXES:
        raise click.UsageError(f"--mix takes one of {', '.join(MIXES)}")
    kinds += MIXES.get(mix, ())
    if not set(kinds) <= set(names := [*(step.__name__ for step in WEIGHTS), ABSENCE, WHOLE_MODELS]):
        raise click.UsageError(f"--only takes one of {', '.join(names)}")
    _configure_logs(level)
    taken, counts, violations, started = Counter[str](), Counter[str](), 0, time.process_time()
    for seed in range(first, first + seeds):
        outcome = run_seed(seed, steps, kinds)
        taken, counts = taken + outcome.steps, counts + outcome.counts
        click.echo(f"seed {seed}: {outcome.steps.total()} steps, {outcome.violation or f'trace {outcome.trace}'}")
        if outcome.violation:
            violations += 1
            only = "".join(f" --only {kind}" for kind in kinds)
            click.echo(f"  replay: python -m tests.simulation --seed {seed} --steps {steps}{only} --log info")
        milliseconds = 1000 * (time.process_time() - started) / max(1, taken.total())
        summary = f"{violations} violations in {taken.total()} steps, at {milliseconds:.0f} ms of CPU time each"
        click.echo(f"  so far: {summary}", err=True)
        gc.collect()  # or the worlds of all seeds would stay in memory
    for title, counter in (("steps", taken), ("outcomes", counts)):
        click.echo(f"{title}: " + ", ".join(f"{count} {name}" for name, count in counter.most_common()))
    click.echo(summary)
    sys.exit(bool(violations))


def _configure_logs(level: str | None) -> None:
    def add_origin(record: logging.LogRecord) -> bool:
        process = PROCESS.get(None)
        record.origin = f"{time.monotonic():.3f} {process and process.machine!s:6}"
        return not (process and process.is_dead)

    handler = logging.StreamHandler(sys.stdout) if level else logging.NullHandler()
    handler.addFilter(add_origin)
    logging.basicConfig(level=(level or "error").upper(), format="%(origin)s %(message)s", handlers=[handler])


if __name__ == "__main__":
    if sys.flags.hash_randomization:  # The order of a set of strings is part of what a seed replays.
        sys.exit(subprocess.call(sys.orig_argv, executable=sys.executable, env=os.environ | {"PYTHONHASHSEED": "0"}))
    main()

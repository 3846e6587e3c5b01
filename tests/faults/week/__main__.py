"""`python -m tests.faults.week --seeds 1 2 3 4 --steps 500` lives through weeks side by side, and counts what happened."""

import argparse
import ctypes
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"  # before numpy is imported

from tests.faults.nat.programs import ROOT
from tests.faults.week.week import Week

PR_SET_PDEATHSIG = 1


def interrupt_once(*_):
    """Unwind, so that namespaces and mounts are removed. A dying parent sends the signal for each of its threads."""
    signal.signal(signal.SIGTERM, lambda *_: None)
    raise KeyboardInterrupt


def live_in_worker(options, seed):
    """Run `live`, but end with the parent, however it dies. A pool's worker would go on to the next seed."""
    signal.signal(signal.SIGTERM, interrupt_once)
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    try:
        return live(options, seed)
    finally:
        if os.getppid() != multiprocessing.parent_process().pid:
            os._exit(1)


def live(options, seed):
    """Return whether the week went well, its steps and seconds by kind, and its other counts."""
    directory, is_well = Path(tempfile.mkdtemp(prefix=f"week-{seed}-")), True
    with closing(Week(directory, seed, options.source.absolute())) as week:
        steps = week.random_steps(options.steps) if options.do is None else filter(None, map(str.strip, options.do.split(",")))
        for report in week.live(announced(week, seed, steps) if options.verbose else steps):
            print(report, flush=True)
            is_well = False
            if not options.keep_going:
                break
    if is_well:
        shutil.rmtree(directory)
    return is_well, Counter(step.split()[0] for step in week.taken), week.seconds, week.household.counts


def announced(week, seed, steps):
    for step in steps:
        layers = ", ".join(f"{pc} {span.start}:{span.stop}" for pc, span in week.household.placement.items())
        print(f"{time.strftime('%X')} seed {seed}, step {len(week.taken) + 1}: {step} ({layers})", flush=True)
        yield step


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.faults.week", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="an even one has two machines, an odd one three")
    parser.add_argument("--steps", type=int, default=100, help="for each seed")
    parser.add_argument("--do", metavar="STEPS", help="fixed steps, such as 'chat desk, down laptop, up laptop'")
    parser.add_argument("--source", type=Path, default=ROOT, help="another release for the machines, from `git archive`")
    parser.add_argument("--jobs", type=int, default=4, help="weeks at a time")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first violation")
    parser.add_argument("--verbose", "-v", action="store_true", help="print each step before it is taken")
    options = parser.parse_args()
    with ProcessPoolExecutor(min(options.jobs, len(options.seeds)), multiprocessing.get_context("fork")) as pool:
        are_well, *totals = zip(*pool.map(partial(live_in_worker, options), options.seeds), strict=True)
    steps, seconds, counts = (sum(each, Counter()) for each in totals)
    for name, count in steps.most_common():
        print(f"{count:7} {name:18} {seconds[name] / count:5.1f} s each")
    for name, count in sorted(counts.items()):
        print(f"{count:7} {name}")
    print(f"{steps.total()} steps in {len(are_well)} weeks, {are_well.count(False)} of them with a violation")
    return 0 if all(are_well) else 1


if __name__ == "__main__":
    sys.exit(main())

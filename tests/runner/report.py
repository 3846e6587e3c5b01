"""What the runner prints: a line for each job, and a summary of the whole record."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping

from tests.runner.jobs import Job
from tests.runner.record import Result, Status

SLOWEST_FILES = 10
LOG_LINES = 60
"""How much of a failed job's log is printed."""

Results = Mapping[Job, Result]


def job_line(job: Job, result: Result) -> str:
    status = "timed out" if result.awaits_retry else result.status
    return f"{status:<10} {_times([result])}  {job.file} ({job.group}, {len(result.passed)} passed)"


def file_statuses(results: Results) -> dict[str, Status]:
    return {file: min((each.status for each in own), key=list(Status).index) for file, own in _by_file(results).items()}


def summary(results: Results) -> Iterator[str]:
    """Yield the slowest files, the times, the skips, the repaired and flaky tests, and the failures."""
    by_file = _by_file(results)
    wall_seconds = {file: sum(result.wall_seconds for result in own) for file, own in by_file.items()}
    yield "Slowest files:"
    for file in sorted(filter(wall_seconds.get, by_file), key=wall_seconds.get, reverse=True)[:SLOWEST_FILES]:
        yield f"  {_times(by_file[file])}  {file}"
    cpu_minutes = sum(result.cpu_seconds for result in results.values()) / 60
    yield f"All files so far: {sum(wall_seconds.values()) / 60:.1f} min of wall time added up, and {cpu_minutes:.1f} min of CPU"
    yield from _reasons("Not applicable", {job: result.not_applicable for job, result in results.items()})
    yield from _reasons("Skipped, which is no pass", {job: result.skipped for job, result in results.items()})
    for result in results.values():
        earlier = {test: error for failed in result.earlier_failures.values() for test, error in failed.items()}
        if result.status is Status.PASSED:
            yield from (f"REPAIRED {test} - {error}" for test, error in earlier.items())
    for result in results.values():
        yield from (f"FLAKY {test} - {error}" for test, error in result.flaky.items())
    yield from failure_lines(results)


def failure_lines(results: Results) -> Iterator[str]:
    for result in results.values():
        yield from (f"FAILED {test} - {error}" for test, error in result.failed.items())
        yield from (f"FAILED {test} - {error} (it has had no second try)" for test, error in result.timed_out.items())


def closing_line(results: Results) -> str:
    counts = Counter(file_statuses(results).values())
    skipped = f", {counts[Status.SKIPPED]} skipped" if counts[Status.SKIPPED] else ""
    flaky_files = {job.file for job, result in results.items() if result.flaky}
    flaky = f", {len(flaky_files)} flaky" if flaky_files else ""
    return f"{counts[Status.PASSED]} of {counts.total()} files passed, {counts[Status.FAILED]} failed{skipped}{flaky}"


def completeness_line(version: str, results: Results) -> str:
    """Say whether every file of `make faults` has a pass that still holds."""
    is_complete = all(result.status is Status.PASSED for result in results.values())
    state = "complete" if is_complete else "NOT complete"
    return f"The record of make faults for {version} is {state}: {closing_line(results)}"


def pytest_line(results: Results, seconds: float) -> str:
    """Return the counts of tests in the form of pytest's last line, which CI services read."""
    failed = sum(len(result.failed) + len(result.timed_out) for result in results.values())
    passed = sum(len(result.passed) for result in results.values())
    skipped = sum(len(result.skipped) + len(result.not_applicable) for result in results.values())
    counts = [f"{failed} failed"] * bool(failed) + [f"{passed} passed"] + [f"{skipped} skipped"] * bool(skipped)
    return f"{', '.join(counts)} in {seconds:.2f}s"


def _by_file(results: Results) -> dict[str, list[Result]]:
    by_file = defaultdict(list)
    for job, result in results.items():
        by_file[job.file].append(result)
    return by_file


def _times(results: list[Result]) -> str:
    return f"{sum(each.wall_seconds for each in results):7.1f} s wall {sum(each.cpu_seconds for each in results):7.1f} s CPU"


def _reasons(heading: str, skips: Mapping[Job, Mapping[str, str]]) -> Iterator[str]:
    files = defaultdict(Counter)
    for job, reasons in skips.items():
        for reason in reasons.values():
            files[reason][job.file] += 1
    if files:
        yield f"{heading}:"
    for reason, counts in files.items():
        yield f"  {reason}: {', '.join(f'{file} ({count})' for file, count in counts.items())}"

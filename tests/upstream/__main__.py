"""`make llama`: prints what a release of llama.cpp breaks, and writes the lock file if it breaks nothing.

It exits with 1 after a failure of the release, and with 2 if it cannot check it.

`TAG=b12651` downloads a release's source and CPU archive. `SOURCE=FOLDER` takes a checkout or an unpacked `llama-cpp-python`
instead, and compiles it with CMake unless `LIBRARY=FILE` names a build. `ONLY="llama qwen35"` selects families. The command
needs a C++ compiler. It prints the release's new architectures, and checks in this order:

1. The release has every archive that `setup` may ask for. Their sizes and checksums come from GitHub's API, with which CI
   compares the lock file weekly.
2. The source has the architectures, the graph tensor names, Metal's error line and the expert cache's counts.
3. A small compiled program measures the slots, structs, constants and each function's argument count. After a failure here,
   no library is built or loaded.
4. The library has the exports, and the log lines that steer DSD.
5. The spans of each family's tiny model give the whole model's logits, also after rejected drafts, and equal passes reuse
   their graph.
6. If `clang-19` is installed, the emulated CUDA card passes the self-test.

It runs no projector, and compares no argument types. To adopt a release, edit the files in dsd_engine/llama_cpp/native/:

1. Run `make llama TAG=...`, and repair what it prints. An unlisted version is tried with the layouts and quirks of the newest
   listed one.
2. Add the version to `RELEASES` in layouts.py, and run the command again. A pass with nothing but `TAG` writes the lock file.
3. Set `SOURCE_PACKAGE` in library.py to a `llama-cpp-python` of that release, which the fault groups compile and use. Until
   then, name a build in `DSD_LLAMA_LIBRARY`. `make test` uses the bundled build.
4. Run the groups that CONTRIBUTING.md names for llama.cpp, update the libraries in docs/GPUS.md, and commit.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from dsd_core.errors import DsdError, UsageError
from dsd_engine.llama_cpp.native import library, release_lock
from dsd_engine.llama_cpp.native.layouts import RELEASES
from dsd_engine.weights.gguf.families import FAMILIES
from tests.engine.weights.gguf.tiny_models import ALL, LARGE
from tests.releases import ROOT
from tests.upstream.archives import PublishedRelease, download_library, lock_conflicts, missing_builds
from tests.upstream.cuda import cuda_failures, why_not_tried
from tests.upstream.probes import layout_failures
from tests.upstream.source import Source, architecture_of

LAYOUTS = "dsd_engine/llama_cpp/native/layouts.py"
ADMIT_RELEASE = """
from dataclasses import replace
from dsd_engine.llama_cpp.native import layouts
layouts.RELEASES += (replace(layouts.RELEASES[-1], llama={!r}, ggml={!r}),)
"""
"""A `sitecustomize` module. The product has no switch that lets a worker load an unlisted release."""


class Report:
    """Prints each failure as soon as it is known."""

    def __init__(self) -> None:
        self.failures = 0

    def add(self, subject: str, failures: Iterable[str]) -> None:
        for failure in failures:
            self.failures += 1
            print(f"FAILED {subject}: {failure}", flush=True)


def check(options: argparse.Namespace, work: Path) -> bool:
    """Run all checks, the cheapest first, and return whether the release has passed."""
    published = PublishedRelease(options.tag) if options.tag else None
    source = Source(options.source or published.download_source(work / "source"))
    print("Checking llama.cpp {} with ggml {}.".format(*source.versions), flush=True)
    new = sorted(set(source.architectures) - set(release_lock.read_lock(options.lock).architectures))
    print(f"New architectures: {', '.join(new) or 'none'}", flush=True)

    report = Report()
    if published:
        report.add("archives", missing_builds(published.assets, published.tag))
        report.add("archives", lock_conflicts(published.assets, published.tag))
    report.add("names", source.missing_names())
    report.add("layout", wrong_layouts := layout_failures(source))
    if wrong_layouts:
        print(f"Failures: {report.failures}. No library was loaded, because DSD would corrupt its memory.")
        return False

    families = options.families or [name for name in ALL if architecture_of(name) in FAMILIES and _is_tiny(name)]
    families = [name for name in families if architecture_of(name) in source.architectures]
    path = _library(options, published, source, work)
    environment = _environment(path, source, work)
    for subject, failures in run_library(path, source, families, environment):
        report.add(subject, failures)
    if not report.failures:
        report.add("CUDA", try_cuda(path, source, work, environment))
    if report.failures:
        print(f"Failures: {report.failures}. The lock file is unchanged.")
        return False

    print(f"Nothing breaks. Tiny models that were cut, reused their graphs and rolled back: {len(families)}.")
    if reason := _why_not_locked(options, source):
        print(f"The lock file is unchanged, because {reason}.")
    else:
        published.write_lock(options.lock, source.architectures)
        print(f"Wrote {published.tag} into {options.lock}. Commit it after the long tests have passed on this release.")
    return True


def run_library(path: Path, source: Source, families: list[str], variables: dict[str, str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the subject and the failures of each check in `library_checks.py`."""
    print(f"Running {path} ...", flush=True)
    command = [sys.executable, "-m", "tests.upstream.library_checks", variables["HF_HOME"], *families]
    with subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stdout=subprocess.PIPE) as process:
        for subject, found in map(json.loads, process.stdout):
            if subject != "version":
                yield subject, found
            elif tuple(found) != source.versions:
                process.kill()
                raise UsageError(f"{path} is llama.cpp {found[0]} with ggml {found[1]}", "name a build of this source")
    if process.returncode:
        yield "library", [f"its checks ended with exit code {process.returncode}"]


def try_cuda(path: Path, source: Source, work: Path, environment: dict[str, str]) -> list[str]:
    ggml = source.root / "ggml"
    if reason := why_not_tried(ggml):
        print(f"The CUDA backend is not tried, because {reason}.", flush=True)
        return []
    print("Compiling the CUDA backend for the emulated card, which takes some minutes.", flush=True)
    return cuda_failures(ggml, path, work / "cuda", work, environment)


def _environment(path: Path, source: Source, work: Path) -> dict[str, str]:
    """Return the variables with which a process loads the library, and keeps its models in `work`."""
    (folder := work / "models").mkdir()
    if source.listed_release is None:
        (folder / "sitecustomize.py").write_text(ADMIT_RELEASE.format(*source.versions))
    environment = {library.VARIABLE: str(path), "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", "HF_HOME": str(folder)}
    return environment | {"OMP_NUM_THREADS": "1", "GGML_NO_BACKTRACE": "1"}


def _is_tiny(name: str) -> bool:
    """Return False for the variants that are made for memory plans. They have up to a gigabyte of weights."""
    return ALL[name].settings.get("embedding_length", 0) < LARGE["embedding_length"]


def _library(options: argparse.Namespace, published: PublishedRelease | None, source: Source, work: Path) -> Path:
    if options.library:
        return options.library.absolute()
    if published:
        return download_library(published.assets, published.tag, work / "archive")
    print("Compiling it, which takes some minutes. LIBRARY=FILE names a finished build.", flush=True)
    (work / "build").mkdir()
    return source.build(work / "build")


def _why_not_locked(options: argparse.Namespace, source: Source) -> str:
    """Return why a pass does not show that users may get the tag's archives, or "" if it does."""
    if source.listed_release is None:
        row = "{!r} with ggml {!r}".format(*source.versions)
        return f"RELEASES in {LAYOUTS} lacks {row}; add it like the last one, and run this again"
    if source.listed_release is not RELEASES[-1]:
        return "this release is older than the preferred one"
    if options.source or options.library or options.families:
        return "only a run with nothing but TAG tests the archives that users get"
    return ""


def _path(text: str) -> Path:
    return Path(text).expanduser()  # zsh leaves the tilde in SOURCE=~/llama.cpp.


def main() -> None:
    parser = argparse.ArgumentParser(prog="make llama", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--tag", help="a release on GitHub, whose source and CPU archive are downloaded")
    parser.add_argument("--source", type=_path, help="a folder with the source, which is compiled")
    parser.add_argument("--library", type=_path, help="a finished build of that source")
    parser.add_argument("--families", nargs="+", choices=ALL, metavar="FAMILY", help="run only these tiny models")
    parser.add_argument("--lock", type=Path, default=release_lock.PATH, help="the lock file to compare with and to write")
    options = parser.parse_args()
    try:
        if not (options.tag or options.source):
            raise UsageError("no release is named", f"run make llama TAG={release_lock.LOCK.tag}, or make llama SOURCE=FOLDER")
        if options.library and not options.library.is_file():
            raise UsageError(f"{options.library} is not a file", "name the library itself, such as build/bin/libllama.so")
        with tempfile.TemporaryDirectory(prefix="dsd-llama-") as work:
            sys.exit(0 if check(options, Path(work)) else 1)
    except DsdError as error:
        parser.exit(2, f"error: {error}\n")


if __name__ == "__main__":
    main()

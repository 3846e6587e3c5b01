"""The steps of `dsd-node setup`: choose a backend, download its build, test it, and only then switch to it."""

import logging
import os
import secrets
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import click
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TransferSpeedColumn

from dsd_core.errors import DsdError, ErrorText, StorageFull, UsageError
from dsd_core.system.file_lock import try_lock
from dsd_engine.llama_cpp.native import installed_build, library
from dsd_engine.llama_cpp.native.backend_libraries import UNBLOCK, is_blocked, loader_message
from dsd_engine.llama_cpp.native.installed_build import RELEASE_TAGS, SETUP, Record
from dsd_engine.weights.retention.deletion import Kind, delete_folder
from dsd_node.llama_setup import archives, glibc, hardware, self_test, wheel_comparison
from dsd_node.llama_setup.download import download, fetch_assets
from dsd_node.llama_setup.errors import (
    BuildFaulty,
    BuildUnusable,
    Declined,
    DownloadFailed,
    GlibcTooOld,
    NoArchiveLoads,
    NotPublished,
    Unattended,
    WrongContent,
)
from dsd_node.llama_setup.release import GITHUB_API, Asset, Target, choose_archives, locked_assets

DISK_FACTOR = 3
"""The disk space that an archive and its content take together, relative to the archive."""
MAX_UNASKED_BYTES = 150_000_000
"""The largest download that needs no consent without a terminal. The builds for CUDA and ROCm are larger, and no others."""
MAX_SLOWDOWN = 1.1
"""The time of llama.cpp 1.0 relative to the wheel's up to which it is preferred, for what the self-test does not measure."""
BACKENDS = {"NVIDIA": ("cuda", "vulkan"), "AMD": ("vulkan",), "Intel": ("vulkan",), "Apple": ("metal",)}
"""The backends to try for each vendor, in order. Vulkan needs only the graphics driver, unlike ROCm and SYCL."""


class SetupRun:
    """One run of `dsd-node setup`. `choice` is `--backend`, or None for that of the last run.

    `releases` is an API that lists the archives, or None for the lock file and then GitHub's. With `no_wheel`, a build that
    works is installed even if the wheel is faster.
    """

    def __init__(self, choice: str | None, releases: str | None, *, yes: bool, dry_run: bool, no_wheel: bool = False) -> None:
        self._record = installed_build.read_record()
        self._choice = choice or self._record.choice
        self._uses_lock = not releases
        self._releases = (releases or GITHUB_API).rstrip("/")
        self._yes = yes
        self._dry_run = dry_run
        self._no_wheel = no_wheel
        self._listings: dict[str, dict[str, Asset]] = {}

    def run(self) -> None:
        """Install. Raises a DsdError if a GPU gets no build, or with `no_wheel` if none of the preferred release installs."""
        if os.environ.get(library.VARIABLE):
            click.echo(f"{library.VARIABLE} is set, and takes precedence over what this command installs.")
        try:
            self._use_choice()
        except Declined:
            pass
        except DownloadFailed as error:
            if self._record.library or not library.packaged_libraries():
                raise
            raise DownloadFailed(ErrorText.of(error).after("the bundled build stays in use")) from None
        if self._no_wheel and not self._dry_run and self._record.tag != RELEASE_TAGS[0]:
            raise BuildUnusable(f"llama.cpp {RELEASE_TAGS[0]} is not installed", self._remedy_without_release())
        if not library.packaged_libraries() and not installed_build.read_record().library:
            click.echo(f"GGUF models need llama.cpp; run {library.INSTALL}")

    def _remedy_without_release(self) -> str:
        """Return how to get the preferred release, after a run that has ended without it and without an error."""
        if sys.platform != "darwin":
            return "choose another --backend, or compile it"
        if not hardware.gpu_vendors():  # An Intel Mac has no archive that DSD installs.
            return glibc.COMPILE
        return f"run `{SETUP} --backend metal --no-wheel`, whose build also serves nodes with `--device cpu`"

    def _use_choice(self) -> None:
        if self._choice == "cpu":
            with self._directory():
                self._save(Record("cpu") if self._record.gpu_library else replace(self._record, choice="cpu"))
            click.echo(
                f"Models {'would run' if self._dry_run else 'run'} on the CPU. To use a GPU, run {SETUP} --backend auto."
            )
            self._offer_cpu_build()
        elif self._choice != "auto":
            self._use_first_of([self._choice])
        elif vendors := hardware.gpu_vendors():
            click.echo(f"Found a GPU from {' and one from '.join(vendors)}.")
            self._use_gpu(BACKENDS[vendors[0]])
            if vendors[0] == "AMD" and Target.of_this_machine().has_rocm:
                click.echo(f"If you have installed AMD's ROCm, {SETUP} --backend rocm may prefill faster.")
        else:
            if self._record.choice != "auto":
                with self._directory():
                    self._save(replace(self._record, choice="auto"))
            click.echo("Found no GPU that llama.cpp supports.")
            self._offer_cpu_build()

    def _use_gpu(self, backends: Sequence[str]) -> None:
        """Install the first of `backends` that works. Without one, a wheel that uses the GPU will do, as on a Mac."""
        try:
            self._use_first_of(backends)
        except (BuildUnusable, DownloadFailed, StorageFull, Unattended) as error:
            has_working_build = self._record.gpu_library and not isinstance(error, BuildUnusable)
            if not (self._no_wheel or has_working_build) and _wheel_uses_gpu():
                with self._directory():
                    self._save(Record())
                return click.echo(f"The bundled build stays in use, and runs on the GPU: {error.cause}.")
            if isinstance(error, BuildUnusable | Unattended) and not isinstance(error, NoArchiveLoads):
                self._offer_cpu_build()
            raise

    def _offer_cpu_build(self) -> None:
        """Install the CPU build unless the wheel is faster. A failure is one line, and an error only with `no_wheel`."""
        # A GPU build has the same CPU kernels. The wheel for macOS has the best ones, and the archive would use Metal.
        if self._record.gpu_library or sys.platform == "darwin":
            return
        try:
            target = Target.of_this_machine()
            glibc.require_for_arm(target, "cpu")
            with self._directory():
                self._use("cpu", target)
        except Declined:
            pass
        except DsdError as error:
            if self._no_wheel:
                raise
            stays = ". The bundled build stays in use" if library.packaged_libraries() and not self._record.library else ""
            click.echo(f"The cpu build is not installed: {error}{stays}.")

    def _use_first_of(self, backends: Sequence[str]) -> None:
        target = Target.of_this_machine()
        glibc.require_for_arm(target, backends[0])
        with self._directory():
            first_error: DsdError | None = None
            for backend in backends[:-1]:
                try:
                    return self._use(backend, target)
                except BuildUnusable as error:
                    first_error = first_error or error
                    click.echo(f"The {backend} build cannot be used: {error}.")
                except (Unattended, Declined) as error:
                    is_installed = self._record.gpu_library and self._record.backend == backend
                    if is_installed:  # Its GPU may only be busy, and a stand-in would delete it.
                        raise
                    first_error = first_error or error
                    click.echo(f"The {backend} build is not installed: {error}.")
            try:
                return self._use(backends[-1], target, is_stand_in=len(backends) > 1)
            except BuildUnusable as error:
                # A server has no Vulkan driver, and a newer one would not help.
                if isinstance(first_error, GlibcTooOld | Unattended):
                    click.echo(f"The {backends[-1]} build cannot be used: {error}.")
                    raise first_error from None
                if isinstance(error, GlibcTooOld):
                    raise
                advice = f"install or update the GPU's driver, then run {SETUP}"
                if isinstance(error, NotPublished):
                    advice = "choose another --backend, or update DSD"
                elif is_blocked(error):
                    advice = UNBLOCK
                elif library.is_unsupported(error):
                    advice = "leave --releases out, or update DSD"
                elif backends[-1] == "rocm":
                    advice = f"install the ROCm version in the archive's name, or run {SETUP} --backend auto"
                raise BuildUnusable(f"the {backends[-1]} build cannot be used: {error}", advice) from None

    def _use(self, backend: str, target: Target, *, is_stand_in: bool = False) -> None:
        """Keep the installed build of `backend` if it is current and works, or else install it. Raises BuildUnusable.

        Only a stand-in for a better backend must prove its speed again, since the user may have added that one's wheel.
        """
        try:
            cuda = hardware.cuda_driver() if backend == "cuda" else None
        except OSError as error:
            raise BuildUnusable(f"NVIDIA's driver does not load ({loader_message(error)})") from None
        if self._record.library and self._record.tag in RELEASE_TAGS and self._record.backend == backend:
            outcome = self._retest(self._record.library, backend, is_latest=self._record.tag == RELEASE_TAGS[0])
            if outcome.passed and is_stand_in and (too_slow := self._too_slow(self._record.tag, backend, outcome)):
                self._save(Record(self._record.choice))
                raise too_slow
            if outcome.passed:
                self._save(replace(self._record, choice=self._choice))
                return self._update(backend, target, cuda)
            if outcome.is_faulty or backend == "cpu":  # Without a driver, nodes fall back to the CPU by themselves.
                self._save(Record(self._record.choice))
        if backend == "cuda":
            glibc.require_for_cuda()
        return self._fetch_first(backend, target, cuda)

    def _fetch_first(self, backend: str, target: Target, cuda: hardware.CudaDriver | None) -> None:
        """Install the first release that is published and works. The earlier ones differ little, so only one is tested."""
        fault = None
        for tag in RELEASE_TAGS:
            try:
                return self._fetch(tag, backend, target, cuda)
            except BuildFaulty as error:
                if tag != RELEASE_TAGS[0] or self._no_wheel:
                    raise
                fault = error
                click.echo(f"Trying the next release, because {tag} fails its self-test: {error}.")
            except NotPublished as error:
                if tag == RELEASE_TAGS[-1]:
                    raise (fault or error) from None
                click.echo(f"Trying the next release, because {error}.")

    def _update(self, backend: str, target: Target, cuda: hardware.CudaDriver | None) -> None:
        """Replace a working build with that of the preferred release. A failure is one line, and no error."""
        if self._record.tag == RELEASE_TAGS[0]:
            return
        try:
            self._fetch(RELEASE_TAGS[0], backend, target, cuda)
        except DsdError as error:
            click.echo(f"It stays in use, because {RELEASE_TAGS[0]} cannot be installed: {error}.")

    def _fetch(self, tag: str, backend: str, target: Target, cuda: hardware.CudaDriver | None) -> None:
        assets = self._choose(tag, backend, target, cuda)
        click.echo(f"The {backend} build of llama.cpp {tag} goes into {installed_build.root()}. It needs these downloads:")
        for asset in assets:
            click.echo(f"  {asset.size / 1e6:4.0f} MB  {asset.url}")
        if self._dry_run:
            return
        self._require_consent(sum(asset.size for asset in assets))
        try:
            self._install(tag, backend, assets)
        except WrongContent as error:
            if assets[0] not in locked_assets(tag).values():
                raise
            # No retry helps if the lock file is wrong, or if the archive has been published again.
            unlocked = f"trust GitHub's checksum instead of DSD's by adding `--releases {GITHUB_API}`"
            raise WrongContent(error.cause, *ErrorText.of(error).remedies, unlocked) from None

    def _choose(self, tag: str, backend: str, target: Target, cuda: hardware.CudaDriver | None) -> list[Asset]:
        """Return a build's archives. GitHub's API allows few requests an hour, so it is asked only for what is not locked."""
        if self._uses_lock:
            with suppress(NotPublished):
                return choose_archives(locked_assets(tag), tag, target, backend, cuda)
        if tag not in self._listings:
            self._listings[tag] = fetch_assets(f"{self._releases}/{tag}")
        return choose_archives(self._listings[tag], tag, target, backend, cuda)

    def _retest(self, path: Path, backend: str, *, is_latest: bool = True) -> self_test.Outcome:
        """Test a library that is already installed, and report the outcome."""
        click.echo(f"Testing {path} ...")
        outcome = _test(path, backend)
        works = "It works, so there is nothing to download" if is_latest else "It works"
        click.echo(f"{works if outcome.passed else 'It fails'}: {outcome.says}.")
        return outcome

    def _require_consent(self, nbytes: int) -> None:
        """Ask for a download if there is a terminal. Raises Declined or Unattended."""
        if self._yes:
            return
        with suppress(EOFError):
            if _has_terminal():
                if input("Download? [Y/n] ").strip().lower() in ("", "y", "yes"):
                    return
                raise Declined("you have declined its download")
        if nbytes > MAX_UNASKED_BYTES:
            raise Unattended("there is no terminal to confirm the download", f"run {SETUP} --yes")

    def _too_slow(self, tag: str, backend: str, outcome: self_test.Outcome) -> BuildUnusable | None:
        """Return the error for a build that should give way to the wheel. A GPU backend that the user has named never does."""
        if self._no_wheel or self._choice == backend != "cpu":
            return None
        if tag != RELEASE_TAGS[0]:  # It has nothing but its speed to offer.
            return BuildUnusable(f"it is no faster than the bundled build ({outcome.says})") if outcome.speedup <= 1 else None
        if outcome.speedup * MAX_SLOWDOWN < 1:
            return BuildUnusable(f"it is over a tenth slower than the bundled build ({outcome.says})")
        return None

    def _install(self, tag: str, backend: str, assets: Sequence[Asset]) -> None:
        needed, free = DISK_FACTOR * sum(asset.size for asset in assets), shutil.disk_usage(installed_build.root()).free
        if free < needed:
            raise StorageFull(
                f"{installed_build.root()} needs {needed / 1e6:.0f} MB, and {free / 1e6:.0f} are free", "free disk space"
            )
        record = Record(self._choice, tag, backend, f"{tag}-{backend}-{secrets.token_hex(4)}")
        directory = installed_build.root() / record.directory
        directory.mkdir()
        try:
            for asset in assets:
                _download_with_bar(asset, directory / asset.name)
                archives.unpack(directory / asset.name, directory)
                (directory / asset.name).unlink()
            _copy_msvc_runtime(directory)
            if not (directory / installed_build.LIBRARY_NAME).is_file():
                raise BuildUnusable(f"{assets[0].name} has no {installed_build.LIBRARY_NAME}")
            click.echo("Testing it, which can take a few minutes ...")
            outcome = _test(directory / installed_build.LIBRARY_NAME, backend)
            if not outcome.passed:
                raise (BuildFaulty if outcome.is_faulty else BuildUnusable)(outcome.says)
            if error := self._too_slow(tag, backend, outcome):
                raise error
            self._save(record)
        finally:
            if installed_build.read_record() != record:
                with suppress(OSError):
                    # The error that follows is the command's one line.
                    delete_folder(directory, Kind.LLAMA_BUILD, "it could not be installed", level=logging.DEBUG)
        click.echo(f"Installed: {outcome.says}. Nodes and clients use it from their next start.")

    def _save(self, record: Record) -> None:
        """Switch to `record`, and delete the builds that it replaces."""
        if self._dry_run:
            self._record = record
            return
        installed_build.write_record(record)
        self._record = record
        if installed_build.remove_unused():
            click.echo("A running node or client keeps an earlier build; a later run of this command deletes it.")

    @contextmanager
    def _directory(self) -> Iterator[None]:
        """Hold the builds' directory against other runs, and turn its disk errors into one line."""
        if self._dry_run:
            yield
            return
        root = installed_build.root()
        try:
            root.mkdir(parents=True, exist_ok=True)
            with (root / "setup.lock").open("ab") as lock:
                if not try_lock(lock.fileno()):
                    raise UsageError(f"another {SETUP} is running", "wait until it ends")
                self._record = installed_build.read_record()
                installed_build.remove_unused()  # what a killed run has left
                yield
        except BrokenPipeError:
            raise
        except OSError as error:
            if error.errno in StorageFull.NUMBERS:
                raise StorageFull(f"cannot write to {root} ({error.strerror})", "free disk space") from None
            raise UsageError(f"cannot write to {root} ({error.strerror})", "check its owner and permissions") from None


def _test(path: Path, backend: str) -> self_test.Outcome:
    """Test a build, and time it against the wheel if that computes on the same kind of device."""
    if backend == "cpu":
        return wheel_comparison.run_in_child(path, "cpu")
    outcome = self_test.run_in_child(path)
    if not outcome.passed or wheel_comparison.wheel_with_gpu() is None:
        return outcome
    timed = wheel_comparison.run_in_child(path, "auto")
    if not timed.passed:  # The CPU has confirmed this build's results, so this is no reason to prefer the wheel.
        return replace(outcome, says=f"{outcome.says}; it could not be timed against the bundled build ({timed.says})")
    return replace(outcome, says=f"{outcome.says}; {timed.says}", speedup=timed.speedup)


def _wheel_uses_gpu() -> bool:
    """Return whether the llama.cpp in Python's environment passes the self-test on a GPU, as the wheel for macOS should."""
    wheel = wheel_comparison.wheel_with_gpu()
    return wheel is not None and self_test.run_in_child(wheel).passed


def _has_terminal() -> bool:
    return bool(sys.stdin and sys.stdin.isatty())


def _download_with_bar(asset: Asset, path: Path) -> None:
    console = Console(stderr=True)
    columns = (BarColumn(), DownloadColumn(), TransferSpeedColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress:
        bar = progress.add_task(asset.name, total=asset.size)
        download(asset, path, lambda nbytes: progress.advance(bar, nbytes))


def _copy_msvc_runtime(directory: Path) -> None:
    """Add Microsoft's C++ runtime from the Windows wheel. The archives lack it. A worker prefers a newer one of the system."""
    for package in library.packaged_libraries()[:1]:
        for dll in (*package.parent.glob("msvcp140*.dll"), *package.parent.glob("vcruntime140*.dll")):
            if not (directory / dll.name).exists():
                shutil.copyfile(dll, directory / dll.name)

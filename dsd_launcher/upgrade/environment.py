"""A copy of this virtual environment, which is upgraded and tested, and then takes the place of the original.

It consists of hard links, so it takes no space. That is safe because pip and uv replace files instead of writing into them.
"""

import os
import re
import shutil
import signal
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import Distribution, PackageNotFoundError, distribution, distributions, version
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.system.file_lock import try_lock
from dsd_launcher.upgrade.steps import run_step

COPY_PREFIX = ".dsd-upgrade-"
INSTALLERS_ENVIRONMENT = ".local/lib/dsd/env"
WITHOUT_TORCH = 'torch; sys_platform == "none"\ntransformers; sys_platform == "none"\n'
_EXTRA_REQUIREMENT = re.compile(r"""([\w.-]+).*\bextra == ["'](\w+)["']""")


class EnvironmentCopy:
    """The copy in `directory`, which is inside the original. Its methods raise UpgradeFailed or OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._original = directory, directory.parent
        self.source_dir = directory / "source"
        self.source_dir.mkdir()
        for name in ("bin", "lib"):
            shutil.copytree(self._original / name, directory / name, symlinks=True, copy_function=_link)
        (directory / "lib64").symlink_to("lib")
        shutil.copy(self._original / "pyvenv.cfg", directory)

    def install(self, url: str) -> Distribution:
        """Install DSD with the extras that it has now. A dependency changes only if the new version requires that."""
        python, torch = self._directory / "bin/python", _version_of("torch")
        # The URL may have a password, which an argument would show in the process list.
        (self.source_dir / "wanted.txt").write_text(f"dsd[{','.join(installed_extras())}] @ {url}\n", "utf-8")
        options = ["-r", "wanted.txt", "--quiet"]
        if self._original.match(INSTALLERS_ENVIRONMENT) and (self.source_dir / "constraints.txt").exists():
            options += ["--constraint=constraints.txt", "--only-binary=:all:", "--no-binary=dsd"]
        # pip has settings of its own, such as an index, but it cannot leave PyTorch out.
        if torch and (distribution("dsd").read_text("INSTALLER") or "").strip() == "pip":
            command = [str(python), "-I", "-m", "pip"]
            run_step("install the new version", *command, "uninstall", "--yes", "dsd")  # It would keep an equal version.
        else:
            command = [shutil.which("uv") or str(Path.home() / ".local/bin/uv"), "pip"]
            cache = os.environ.get("UV_CACHE_DIR") or self._directory / "cache"
            options += [f"--python={python}", f"--cache-dir={cache}", "--reinstall-package=dsd"]
            if not torch:
                (self.source_dir / "overrides.txt").write_text(WITHOUT_TORCH, "utf-8")
                options.append("--overrides=overrides.txt")
            elif build := re.search(r"\+(cpu|xpu|cu\d+|rocm\d+\.\d+)$", torch):
                options.append(f"--torch-backend={os.environ.get('UV_TORCH_BACKEND') or build[1]}")
        run_step("install the new version", *command, "install", *options, directory=self.source_dir)
        packages = self._directory / Path(sysconfig.get_path("purelib")).relative_to(self._original)
        return next(iter(distributions(name="dsd", path=[str(packages)])))

    def require_start(self) -> None:
        programs = self._directory / "bin"
        run_step("start the new version", programs / "python", "-I", programs / "dsd", "upgrade", "--self-test")

    def replace_original(self) -> None:
        """Move the packages and the new scripts into the original. This process must import nothing afterwards."""
        scripts, own_path = [], os.fsencode(f"/{self._directory.name}/")
        for script in (self._directory / "bin").iterdir():
            if script.is_file() and not script.is_symlink() and script.stat().st_nlink == 1:
                script.write_bytes(script.read_bytes().replace(own_path, b"/"))  # It names its interpreter.
                scripts.append(script)
        with _uninterrupted():
            previous = (self._original / "lib").rename(self._directory / "previous")
            try:
                (self._directory / "lib").rename(self._original / "lib")
            except OSError:
                previous.rename(self._original / "lib")
                raise
            for script in scripts:
                with suppress(OSError):  # DSD's earlier scripts start the new version too.
                    script.replace(self._original / "bin" / script.name)


@contextmanager
def copied_environment() -> Iterator[EnvironmentCopy]:
    """Yield a copy, and delete it afterwards, as well as any that a killed upgrade has left. Raises UsageError or OSError."""
    original = Path(sys.prefix)
    places = (str(distribution("dsd").locate_file("")), sysconfig.get_path("platlib"))
    if sys.prefix == sys.base_prefix or not all(original.resolve() / "lib" in Path(each).resolve().parents for each in places):
        raise UsageError("DSD is in no virtual environment, so a failure could not be undone", "upgrade it as you installed it")
    with (original / "pyvenv.cfg").open("r+b") as lock:
        if not try_lock(lock.fileno()):
            raise UsageError("another `dsd upgrade` is running", "wait for it")
        for stale in original.glob(f"{COPY_PREFIX}*"):
            shutil.rmtree(stale, ignore_errors=True)
        with tempfile.TemporaryDirectory(prefix=COPY_PREFIX, dir=original, ignore_cleanup_errors=True) as directory:
            yield EnvironmentCopy(Path(directory))


def installed_extras() -> list[str]:
    """Return the extras of which a package is installed, since neither pip nor uv records the ones that were asked for."""
    matches = map(_EXTRA_REQUIREMENT.match, distribution("dsd").requires or ())
    return sorted({match[2] for match in matches if match and match[2] != "dev" and _version_of(match[1])})


def _version_of(package: str) -> str | None:
    with suppress(PackageNotFoundError):
        return version(package)
    return None


def _link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # The file system has no hard links.
        shutil.copy2(source, target)


@contextmanager
def _uninterrupted() -> Iterator[None]:
    numbers = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGHUP")]
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)

"""Forks DSD's programs from zygotes: processes that have done the slow imports already.

What a test starts as `python -m dsd_node ...` is a process of its own all the same. It is the test's child, with its own
command line, environment, files, signals and exit status. This module picks a command's zygote, and `zygote_process.py` is the
zygote. A command that no zygote can imitate starts normally, as does every command outside Linux, and one with Python's `-s`.

The short tiers use only `Kind.LIBRARIES`. So `make test` starts `dsd up` and llama.cpp's workers as a user does.
"""

import json
import os
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any, Self

from tests import linux, zygote_process

ROOT = Path(__file__).parents[1]
OURS = ("dsd_client", "dsd_node", "benchmarks", "testbed", "tests.blockable_node", "tests.faults.nat.enter")
NAMESPACE_SCRIPT = str(ROOT / "tests/faults/nat/enter.py")
EXAMPLES = str(ROOT / "examples")
WORKERS = (
    "dsd_engine.llama_cpp.worker", "dsd_engine.chat.template_process",
    "tests.engine.weights.gguf.tiny_models", "tests.engine.llama_cpp.heads.tiny_heads", "tests.faults.images.whole_model",
)  # fmt: skip
"""llama.cpp's worker, and the other modules that the tests start as often and that need its imports."""
PDF_READER = "dsd_client.chat.documents.pdf_worker"
"""The PDF reader starts normally, since it limits its own memory, and a zygote's imports would count."""
IN_NAMESPACE = ("setpriv", "--pdeathsig", "KILL", "ip", "netns", "exec")
"""How the command of a test's home machine begins. The name of its network namespace follows."""
MARK = "DSD_TEST_RUN"
"""The variable by which a test finds and kills its own processes."""
ONLINE_PYTHON = (sys.executable, "-s")
"""Starts a program that downloads models. It is not forked from a zygote, which is offline."""
ENVIRONMENT = os.environ | {"OMP_NUM_THREADS": "1"}
"""The environment of the zygotes. The test that happens to start one may have changed its own."""
READ_AT_START = ("LD_", "MALLOC_", "GLIBC_", "PYTHONHASHSEED", "PYTHONWARNINGS", "PYTHONUTF8")
"""How the variables begin that come too late for a forked process."""
READ_BY_TRANSFORMERS = ("HF_HOME", "HF_ENDPOINT", "HF_HUB_CACHE")

_TORCH = (
    "torch", "transformers.models.auto.modeling_auto", "transformers.models.auto.tokenization_auto",
    "transformers.models.qwen3.modeling_qwen3",
)  # fmt: skip
_NODE_AND_GATEWAY = (
    "dsd_core.network",
    "dsd_node.commands.start",
    "dsd_client.cli.commands.serve",
    "dsd_client.cli.commands.generate",
)


class Kind(Enum):
    """A zygote, and the modules that it has imported."""

    LIBRARIES = _TORCH
    """This zygote has none of DSD's modules, so it can run any release."""
    PROGRAMS = (*_TORCH, *_NODE_AND_GATEWAY, "dsd_engine.pytorch.model", "dsd_engine.pytorch.span")
    """This zygote runs today's nodes and clients in the long tests."""
    WORKER = (f"{WORKERS[0]}.__main__",)
    """This zygote is as small as a llama.cpp worker, whose memory the tests measure."""
    HOME = (*_NODE_AND_GATEWAY, "dsd_launcher.up", "dsd_launcher.gateway")
    """This zygote runs the commands of machines without PyTorch, and the children of their `dsd up`."""


@dataclass(frozen=True)
class Command:
    """A start of this Python, as `subprocess` is asked for it."""

    wrapper: list[str]
    """The words before the interpreter."""
    words: list[str]
    """The words after it."""
    cwd: str
    environment: dict[str, str]

    @property
    def argv(self) -> list[str]:
        return self.words[1:] if self.words[:1] == ["-P"] else self.words

    @property
    def module(self) -> str:
        return self.argv[1] if self.argv[:1] == ["-m"] else ""

    @property
    def python_path(self) -> list[str]:
        return [folder for folder in self.environment.get("PYTHONPATH", "").split(os.pathsep) if folder]

    @property
    def search_path(self) -> list[str]:
        """The folders that Python puts before its own."""
        if self.words[0] == "-P":
            return self.python_path
        is_script = self.words[0] not in ("-m", "-c")
        return [os.path.dirname(self.words[0]) if is_script else self.cwd, *self.python_path]

    @property
    def is_of_a_release(self) -> bool:
        source = next((Path(folder) for folder in self.search_path if os.path.isdir(Path(folder, "dsd_core"))), ROOT)
        return source.resolve() != ROOT.resolve()

    @property
    def sitecustomize(self) -> str:
        """The source of the module by which a test changes the process at its start, or ""."""
        files = (Path(folder, "sitecustomize.py") for folder in self.python_path)
        return next((file.read_text() for file in files if file.exists()), "")

    def changes(self, prefixes: tuple[str, ...]) -> bool:
        """Return whether a variable that begins so has another value than in the zygotes."""
        names = (name for name in self.environment | ENVIRONMENT if name.startswith(prefixes))
        return any(self.environment.get(name) != ENVIRONMENT.get(name) for name in names)


def kind_for_pytest(command: Command) -> Kind | None:
    """Return the zygote of a command under plain pytest, or None for a normal start."""
    if command.wrapper or command.sitecustomize or command.changes(READ_BY_TRANSFORMERS):
        return None
    match command.argv:
        case ["-m", module, *_]:
            is_ours = module.startswith(OURS) and module != PDF_READER
        case ["-c", program]:
            is_ours = "dsd_client import" in program or _is_one_import(program)
        case [script, *_]:
            is_ours = script.startswith((EXAMPLES, NAMESPACE_SCRIPT))
    return Kind.LIBRARIES if is_ours else None


def kind_for_long_tests(command: Command) -> Kind | None:
    """Return the zygote of a command in a long tier, or None for a normal start."""
    if command.is_of_a_release:
        return kind_for_pytest(command)
    if command.wrapper:
        return _kind_at_home(command) if _only_enters_namespaces(command.wrapper) else None
    if command.module in WORKERS:
        return None if command.sitecustomize else Kind.WORKER
    kind = kind_for_pytest(command)
    watches_its_imports = any("sys.modules" in word or _is_one_import(word) for word in command.argv)
    return Kind.PROGRAMS if kind and not watches_its_imports else kind


def _kind_at_home(command: Command) -> Kind | None:
    patches_dsd = re.search(r"\b(from|import) [\w, ]*\bdsd_", command.sitecustomize)  # That would come too late.
    is_ours = command.module.startswith("dsd_") and command.module != PDF_READER
    return Kind.HOME if is_ours and not patches_dsd else None


def _is_one_import(program: str) -> bool:
    return re.fullmatch(r"import dsd_[\w.]+", program) is not None


def _only_enters_namespaces(wrapper: list[str]) -> bool:
    """A machine of the random weeks also has a shell script, which mounts its own files."""
    rest = wrapper[len(IN_NAMESPACE) + 1 :]
    return tuple(wrapper[: len(IN_NAMESPACE)]) == IN_NAMESPACE and rest[:2] in ([], ["sh", "-c"])


class Zygote:
    """The handle to a zygote, which is a child of this process and ends with it."""

    def __init__(self, orders: socket.socket, wait: Callable[[], object]) -> None:
        self._orders = orders
        self._wait = wait

    @classmethod
    def start(cls, kind: Kind) -> Self:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-m", "tests.zygote", kind.name, str(theirs.fileno())]
            process = subprocess.Popen(command, pass_fds=[theirs.fileno()], env=ENVIRONMENT, cwd=ROOT)
        return cls(ours, process.wait)

    @classmethod
    def copy_of_this_process(cls) -> Self:
        """Fork a zygote that has this process's imports. Its programs end by raising SystemExit through the caller's frames."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pid = os.fork()
        if pid == 0:
            ours.close()
            _be_a_zygote(theirs)
        theirs.close()
        return cls(ours, partial(os.waitpid, pid, 0))

    def fork(self, order: zygote_process.Order, files: Sequence[int]) -> int:
        """Return the id of a child of this process that runs an order, with `files` as its standard files."""
        with linux.adopting_orphans():
            socket.send_fds(self._orders, [json.dumps(vars(order)).encode()], files)
            pid = self._orders.recv(zygote_process.PID_BYTES)
        assert pid, "the process that commands are forked from is gone"
        return int.from_bytes(pid)

    def end(self) -> None:
        self._orders.close()
        self._wait()


_zygotes: dict[tuple[Kind, bool], Zygote] = {}
_kind_for: Callable[[Command], Kind | None] = kind_for_pytest
_one_at_a_time = threading.Lock()
_fork_exec: Any = getattr(subprocess, "_fork_exec", None)


def _key_of(kind: Kind) -> tuple[Kind, bool]:
    """The tests that overwrite freed memory have zygotes of their own, since glibc reads its settings only at the start."""
    return kind, linux.OVERWRITE_FREED_MEMORY.items() <= ENVIRONMENT.items()


@contextmanager
def installed(kind_for: Callable[[Command], Kind | None]) -> Iterator[None]:
    """Fork DSD's programs within the block, whether `subprocess` or `asyncio` starts them."""
    global _kind_for
    _kind_for = kind_for
    if sys.platform != "linux":
        yield
        return
    subprocess._fork_exec = _fork
    yield
    subprocess._fork_exec = _fork_exec
    while _zygotes:
        _zygotes.popitem()[1].end()


@contextmanager
def suspended() -> Iterator[None]:
    """Start every command normally within the block."""
    before, subprocess._fork_exec = subprocess._fork_exec, _fork_exec
    try:
        yield
    finally:
        subprocess._fork_exec = before


def _fork(arguments: Sequence[Any], executables: Any, close: Any, keep: Any, cwd: Any, environment: Any, *rest: Any) -> int:
    """Stand in for the function by which `subprocess` starts a process, and return the process's id."""
    command = _command_of(arguments, cwd, environment)
    passes_files = len(keep) > 1  # `subprocess` always passes one pipe of its own.
    kind = _kind_for(command) if command and not passes_files and not command.changes(READ_AT_START) else None
    if kind is None:
        return int(_fork_exec(arguments, executables, close, keep, cwd, environment, *rest))
    stdin, _, _, stdout, _, stderr, _, _, _, is_session, *_ = rest
    files = [given if given >= 0 else inherited for inherited, given in enumerate((stdin, stdout, stderr))]
    order = zygote_process.Order(
        command_line=[sys.executable, *command.words],
        argv=command.argv,
        wrapper=command.wrapper,
        cwd=command.cwd,
        environment=command.environment,
        search_path=command.search_path,
        sitecustomize=bool(command.sitecustomize),
        is_session=is_session,
        cores=sorted(os.sched_getaffinity(0)),
    )
    with _one_at_a_time:
        key = _key_of(kind)
        if key not in _zygotes:
            _zygotes[key] = Zygote.start(kind)
        return _zygotes[key].fork(order, files)


def _command_of(arguments: Sequence[Any], cwd: Any, environment: Any) -> Command | None:
    words = list(map(os.fsdecode, arguments))
    if sys.executable not in words[:-1]:
        return None
    variables = dict(os.environ) if environment is None else dict(os.fsdecode(each).split("=", 1) for each in environment)
    python = words.index(sys.executable)
    return Command(words[:python], words[python + 1 :], os.path.abspath(os.fsdecode(cwd or ".")), variables)


def _be_a_zygote(orders: socket.socket) -> None:
    """Never returns: the zygote exits with its parent, and each process that it forks exits after its program."""
    global _kind_for
    order = zygote_process.serve(orders)
    if order.wrapper and order.argv[:3] == ["-m", "dsd_launcher", "up"]:
        _zygotes[_key_of(Kind.HOME)] = Zygote.copy_of_this_process()
        _kind_for = _kind_at_home
        subprocess._fork_exec = _fork
        sys.modules["uvloop"] = None  # It would start the launcher's children without `subprocess`.
    zygote_process.run(order)


if __name__ == "__main__":
    zygote_process.preload(Kind[sys.argv[1]].value)
    assert sys.argv[1] != Kind.LIBRARIES.name or "dsd_core" not in sys.modules, "a release would run today's modules"
    _be_a_zygote(socket.socket(fileno=int(sys.argv[2])))

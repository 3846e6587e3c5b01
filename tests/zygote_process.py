"""A zygote's own side: it imports, forks for each order, and makes the copy look like a new Python. See `zygote.py`."""

import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NoReturn

from tests import linux

ORDER_BYTES = 1 << 17
PID_BYTES = 4


@dataclass(frozen=True)
class Order:
    command_line: list[str]
    argv: list[str]
    """`-m MODULE ...`, `-c PROGRAM` or `SCRIPT ...`."""
    wrapper: list[str]
    """A command that enters namespaces and then runs its arguments, or nothing."""
    cwd: str
    environment: dict[str, str]
    search_path: list[str]
    sitecustomize: bool
    is_session: bool
    cores: list[int]


def preload(modules: Iterable[str]) -> None:
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # The copies then neither scan the modules' objects, nor copy their pages for it.


def serve(orders: socket.socket) -> Order:
    """Fork for each order, and exit when the socket closes. Returns only in a copy, which is then in its namespaces."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # A Ctrl-C for its parent's process group is not meant for it.
    while True:
        message, files, _, _ = socket.recv_fds(orders, ORDER_BYTES, 3)
        if not message:
            os._exit(0)
        pid_reader, pid_writer = os.pipe()
        between = os.fork()
        if between == 0:
            orders.close()
            os.close(pid_reader)
            _fork_an_orphan(pid_writer, files)
            order = Order(**json.loads(message))
            _take_place(order)
            return order
        os.close(pid_writer)
        os.waitpid(between, 0)
        orders.send(os.read(pid_reader, PID_BYTES))
        for file in (pid_reader, *files):
            os.close(file)


def _fork_an_orphan(pid_writer: int, files: Sequence[int]) -> None:
    """Return in a process that has lost its parent, and so has become the child of whoever ordered it."""
    parent = os.getpid()
    if pid := os.fork():
        os.write(pid_writer, pid.to_bytes(PID_BYTES))
        os._exit(0)
    for number, file in enumerate(files):
        os.dup2(file, number)
    for file in (pid_writer, *files):
        os.close(file)
    while os.getppid() == parent:
        time.sleep(0.001)


def _take_place(order: Order) -> None:
    if order.is_session:
        os.setsid()
    if order.wrapper:
        linux.end_with_parent()
        # The real wrapper makes the namespaces for a stand-in, which holds them until this process has joined.
        stand_in = [*order.wrapper, "sh", "-c", "echo; read line"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(stand_in, cwd=order.cwd, env=order.environment, **pipes) as holder:
            if not holder.stdout.readline():
                sys.exit(holder.wait())
            linux.join_namespaces(holder.pid, "net", "mnt")
    os.chdir(order.cwd)
    os.sched_setaffinity(0, order.cores)


def run(order: Order) -> NoReturn:
    """Run an order's program in this process, as a new Python would."""
    _reset_interpreter(order)
    match order.argv:
        case ["-m", module, *arguments]:
            sys.argv = [module, *arguments]
            _forget_main_module(module)
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", program]:
            sys.argv = ["-c"]
            exec(compile(program, "<string>", "exec"), {"__name__": "__main__"})
        case _:
            sys.argv = order.argv
            runpy.run_path(order.argv[0], run_name="__main__")
    sys.exit()


def _reset_interpreter(order: Order) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ.clear()
    os.environ.update(order.environment)
    tempfile.tempdir = None
    linux.set_command_line(order.command_line)
    sys.orig_argv = order.command_line
    sys.path[:0] = order.search_path
    encoding = order.environment.get("PYTHONIOENCODING") or None
    sys.stdin = open(0, encoding=encoding, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", encoding=encoding, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, encoding=encoding, errors="backslashreplace", closefd=False)  # noqa: SIM115
    if hub_settings := sys.modules.get("huggingface_hub.constants"):
        if "transformers" in sys.modules:
            hub_settings.HF_HUB_OFFLINE = True  # transformers has copied the other settings, which `zygote.py` compares.
        else:
            importlib.reload(hub_settings)
    if order.sitecustomize:
        sys.modules.pop("sitecustomize", None)  # Debian's Python has one of its own.
        importlib.import_module("sitecustomize")


def _forget_main_module(module: str) -> None:
    """runpy warns if the module that it is to run has been imported."""
    main = f"{module}.__main__" if hasattr(sys.modules.get(module), "__path__") else module
    if sys.modules.pop(main, None):
        package, _, name = main.rpartition(".")
        delattr(sys.modules[package], name)

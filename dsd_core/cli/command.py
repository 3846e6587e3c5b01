"""The event loop, signal handling and error reporting shared by `dsd-node` and `dsd-client`."""

import asyncio
import atexit
import gc
import io
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NoReturn, TypeVar

import click

from dsd_core.cli import child_process, standard_streams, stop_signals
from dsd_core.cli.process_list import hide_secret_arguments
from dsd_core.errors import DsdError, StorageFull, without_codes
from dsd_core.system.event_loop import new_event_loop

Value = TypeVar("Value")

INTERRUPTED = 130
"""The exit code after Ctrl-C: 128 plus the signal number, by shell convention."""
TERMINATED = stop_signals.TERMINATED
MIN_KEY_CHARACTERS = 8
"""A shorter API key, such as "none", may be a word of the message itself."""
_OWN_VARIABLES = {} if "GRPC_ENABLE_FORK_SUPPORT" in os.environ else {"GRPC_ENABLE_FORK_SUPPORT": "0"}
"""On macOS every child process is forked, and gRPC's fork handlers can abort it before its exec. No command needs them, but
a program that imports the SDK may."""
NO_CORE_BYTES = 1
"""The core file limit, below any dump. With 0, Linux would still pipe one to a collector, such as Ubuntu's Apport."""


def main(command: click.Command, program: str, *, terminated: int = TERMINATED) -> NoReturn:
    """Run a click command and exit.

    A DsdError prints one line to stderr, with its notes, and exits with its own code. Ctrl-C exits with 130, SIGTERM with
    `terminated`, and a broken pipe on stdout silently with 1.
    """
    hide_secret_arguments()
    disable_core_dumps()
    os.environ.update(_OWN_VARIABLES)  # This precedes gRPC's import.
    _drop_unusable_key_log()
    standard_streams.prepare_streams()
    stop_signals.handle_console_events(supervised=child_process.watch_parent())
    try:
        # On Windows click would expand wildcards, ~ and %NAME% in every argument, even in a quoted prompt.
        code = command.main(prog_name=program, standalone_mode=False, windows_expand_args=False) or 0
        if stop_signals.was_interrupted():
            code = code or INTERRUPTED
        sys.exit(code if standard_streams.is_written() else StorageFull.exit_code)
    except (DsdError, ExceptionGroup) as failure:
        error = _first(failure)
        message = str(error) + "".join(f" ({note})" for note in getattr(failure, "__notes__", ()))
        click.echo(f"{program}: {' '.join(_without_secrets(message).split())}", err=True)
        sys.exit(error.exit_code)
    except click.ClickException as error:
        error.show(shown := io.StringIO())
        click.echo(_without_secrets(shown.getvalue()), err=True, nl=False)
        sys.exit(error.exit_code)
    except (KeyboardInterrupt, click.Abort):
        _exit_immediately(INTERRUPTED)
    except asyncio.CancelledError:  # SIGTERM; cleanup has already run.
        _exit_immediately(INTERRUPTED if stop_signals.was_interrupted() else terminated)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Otherwise the flush at exit fails too.
        sys.exit(1)
    finally:
        gc.freeze()  # Skips the final garbage collection, which takes a second with torch loaded.


def _drop_unusable_key_log() -> None:
    """Unset an SSLKEYLOGFILE that is no writable file, as Avast's is not. Python could otherwise create no TLS context."""
    path = os.environ.get("SSLKEYLOGFILE")
    if path and not _is_writable_file(path):
        del os.environ["SSLKEYLOGFILE"]


def _is_writable_file(path: str) -> bool:
    """Create the file if it is missing. Only a trial tells on Windows, where `os.access` ignores permissions."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | getattr(os, "O_NONBLOCK", 0)  # Opening a pipe could block.
    try:
        os.close(os.open(path, flags, 0o600))
    except OSError:
        return False
    return os.path.isfile(path)


def users_environment() -> dict[str, str]:
    """Return the environment for a program of the user's, without what `main` has set for DSD's own."""
    return {name: value for name, value in os.environ.items() if name not in _OWN_VARIABLES}


def _without_secrets(message: str) -> str:
    key = os.environ.get("DSD_API_KEY", "")
    return without_codes(message.replace(key, "(a key)") if len(key) >= MIN_KEY_CHARACTERS else message)


def _first(failure: Exception) -> DsdError:
    """Return the first error of a possibly nested exception group. Re-raise it if it is not a DsdError."""
    while isinstance(failure, ExceptionGroup):
        failure = failure.exceptions[0]
    if not isinstance(failure, DsdError):
        raise failure
    return failure


def run(coroutine: Coroutine[Any, Any, Value]) -> Value:
    """Run a command's coroutine to its end, on uvloop where the platform has it. SIGTERM and SIGHUP cancel it."""
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.get_loop().set_default_executor(_DetachedExecutor())
        return runner.run(cancelled_by_sigterm(coroutine))


class _DetachedExecutor(ThreadPoolExecutor):
    """An executor that does not wait for its threads at shutdown, because one may be in a long hub download."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait=False, cancel_futures=True)


def _exit_immediately(code: int) -> NoReturn:
    """Run the exit handlers and end the process without waiting for executor threads."""
    atexit._run_exitfuncs()  # Exports traces and removes temporary files.
    with suppress(OSError):  # The pipe may already be closed.
        sys.stdout.flush()
    os._exit(code)


async def cancelled_by_sigterm(coroutine: Coroutine[Any, Any, Value]) -> Value:
    """Await `coroutine`, and cancel the current task on SIGTERM or SIGHUP so that cleanup runs.

    An ignored SIGHUP stays ignored, so a process started with nohup outlives its terminal.
    """
    task = asyncio.current_task()
    assert task is not None
    stop_signals.on_signal(signal.SIGTERM, task.cancel)
    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        stop_signals.on_signal(signal.SIGHUP, task.cancel)
    return await coroutine


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    try:
        import uvloop
    except ImportError:  # uvloop does not support Windows.
        return new_event_loop
    return uvloop.new_event_loop


def disable_core_dumps() -> None:
    """Keep a crash from writing the memory to the disk, with its prompts and the keys of the prefix cache.

    This lowers the soft limit of this process and its later children. `prlimit --core` raises it again for debugging.
    """
    if sys.platform == "win32":
        return
    import resource

    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    if hard != 0:
        resource.setrlimit(resource.RLIMIT_CORE, (NO_CORE_BYTES, hard))

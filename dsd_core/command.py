"""What both commands share: one way to run, and one way to fail."""

import asyncio
import atexit
import gc
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NoReturn, TypeVar

import click

from dsd_core import standard_streams
from dsd_core.errors import DsdError, StorageFull

Value = TypeVar("Value")

INTERRUPTED = 130
"""The exit code after Ctrl-C: 128 and the signal's number, as shells have it."""
TERMINATED = 143
"""The exit code after SIGTERM."""


def main(command: click.Command, program: str, *, terminated: int = TERMINATED) -> NoReturn:
    """Run a command line. An error is one line on stderr and its own exit code; Ctrl-C leaves with 130, SIGTERM with
    `terminated`, and a reader of stdout that has gone away quietly with 1."""
    standard_streams.put_in_order()
    try:
        code = command.main(prog_name=program, standalone_mode=False) or 0
        sys.exit(code if standard_streams.is_written() else StorageFull.exit_code)
    except (DsdError, ExceptionGroup) as failure:
        error = _first(failure)
        click.echo(f"{program}: {' '.join(str(error).split())}", err=True)
        sys.exit(error.exit_code)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except (KeyboardInterrupt, click.Abort):
        _leave_at_once(INTERRUPTED)
    except asyncio.CancelledError:  # SIGTERM, and everything has been put away
        _leave_at_once(terminated)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or Python complains when it flushes at exit
        sys.exit(1)
    finally:
        gc.freeze()  # or Python looks through all of torch once more, for a second, before it ends


def _first(failure: Exception) -> DsdError:
    """What went wrong first, where several tasks ended by it. Raises it if it is a bug."""
    while isinstance(failure, ExceptionGroup):
        failure = failure.exceptions[0]
    if not isinstance(failure, DsdError):
        raise failure
    return failure


def run(coroutine: Coroutine[Any, Any, Value]) -> Value:
    """Run a command's coroutine to its end, on uvloop where the platform has it. SIGTERM and SIGHUP cancel it."""
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.get_loop().set_default_executor(_Unawaited())
        return runner.run(cancelled_by_sigterm(coroutine))


class _Unawaited(ThreadPoolExecutor):
    """Threads that a loop which closes does not wait for: one may be asking the hub, or fetching gigabytes."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait=False, cancel_futures=True)


def _leave_at_once(code: int) -> NoReturn:
    """As `sys.exit`, without waiting for such threads."""
    atexit._run_exitfuncs()  # traces are sent, temporary files removed
    with suppress(OSError):  # the reader may have gone first
        sys.stdout.flush()
    os._exit(code)


async def cancelled_by_sigterm(coroutine: Coroutine[Any, Any, Value]) -> Value:
    """Await it; SIGTERM and SIGHUP cancel whoever does, so that everything is put away. Who was started with SIGHUP ignored, by
    nohup, is to outlive its terminal."""
    task = asyncio.current_task()
    assert task is not None
    if sys.platform != "win32":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, task.cancel)
    return await coroutine


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:  # Windows has none
        return None
    return uvloop.new_event_loop

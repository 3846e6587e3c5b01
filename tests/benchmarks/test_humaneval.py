"""HumanEval's completions run in a sandbox, and pass only if their tests do."""

import shutil
import socket

import pytest

from benchmarks.real_models.humaneval import passes_tests, require_sandbox, runs_to_its_end
from dsd_core.errors import UsageError

pytestmark = [pytest.mark.faults("benchmarks"), pytest.mark.skipif(not shutil.which("bwrap"), reason="needs bubblewrap")]
PROBLEM = {"prompt": 'def twice(x):\n    """➞ 2x"""\n', "entry_point": "twice", "test": "def check(f):\n    assert f(3) == 6"}


@pytest.mark.parametrize(
    ("body", "passes"),
    [
        ("return 2 * x", True),
        ("print('x' * 10**6)\n\n    return x + x\nThis is prose.", True),
        ("return x", False),
        ("return (", False),
        ("raise SystemExit(0)", False),
        ("while True: pass", False),
        ("return bytearray(2**30) and 2 * x", False),
    ],
)
def test_a_completion_passes_only_if_it_is_right_within_the_limits(body, passes):
    assert passes_tests(PROBLEM, f"\n    {body}") == passes


def test_a_program_that_waits_is_ended():
    assert not runs_to_its_end("import time; time.sleep(20)", wall_seconds=0.5)


def test_a_program_has_neither_the_network_nor_the_users_files(tmp_path, monkeypatch):
    monkeypatch.setenv("A_SECRET", "1")
    assert runs_to_its_end(f"import os; assert not os.path.exists({str(tmp_path)!r}) and 'A_SECRET' not in os.environ")
    assert not runs_to_its_end("open('new', 'w')")
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert runs_to_its_end(f"import socket; assert socket.socket().connect_ex({server.getsockname()})")


def test_a_missing_sandbox_is_refused_instead_of_failing_every_problem(monkeypatch):
    require_sandbox()
    monkeypatch.setenv("PATH", "")
    with pytest.raises(UsageError, match="install bubblewrap"):
        require_sandbox()

"""The runner's command, on tiny suites of its own."""

import re
import signal
import sys

import pytest

from tests.faults.nat.programs import wait_until
from tests.runner.suite import PASSES, Suite

WAITS_FOR_A_FILE = """
def test_first(): pass

def test_second():
    pathlib.Path("pid").write_text(str(subprocess.Popen(["sleep", "600"], start_new_session=True).pid))
    while not os.path.exists("go"):
        time.sleep(0.01)
"""
long = pytest.mark.faults("commands")
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux finds what a job leaves behind")


@pytest.mark.faults("commands")
def test_a_run_lists_passes_failures_and_skips(tmp_path):
    suite = Suite(tmp_path, a=PASSES, b="def test_fails(): assert 1 == 2", c="def test_skips(): pytest.skip('no nginx')")
    assert suite.run() == (1, "1 of 3 files passed, 1 failed, 1 skipped")
    assert "FAILED tests/test_b.py::test_fails - assert 1 == 2" in suite.output
    assert "no nginx: tests/test_c.py (1)" in suite.output


@long
def test_a_second_call_repeats_only_skips(tmp_path):
    needs_tool = "def test_needs_tool(): os.path.exists('tool') or pytest.skip('no tool')"
    suite = Suite(tmp_path, a=f"{PASSES}\n{needs_tool}", b="def test_fails(): assert os.path.exists('tool')")
    assert suite.run("tests/test_a.py") == (1, "0 of 1 files passed, 0 failed, 1 skipped")
    assert suite.run() == (1, "0 of 2 files passed, 1 failed, 1 skipped")
    (tmp_path / "tool").touch()
    assert (suite.run(), suite.ran) == ((1, "1 of 2 files passed, 1 failed"), ["test_needs_tool"])
    assert suite.run("--again", "tests/test_a.py") == (0, "1 of 1 files passed, 0 failed")
    assert suite.ran == ["test_needs_tool", "test_passes"]
    suite.write("c", "def test_without_gpu(): pytest.skip('not applicable: no GPU')")
    assert (suite.run(), suite.ran) == ((1, "2 of 3 files passed, 1 failed"), ["test_without_gpu"])
    assert "no GPU: tests/test_c.py (1)" in suite.output


@long
def test_an_interrupted_file_is_no_failure_and_continues_with_its_next_test(tmp_path):
    suite = Suite(tmp_path, a=WAITS_FOR_A_FILE)
    with suite.start() as process:
        wait_until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
        process.send_signal(signal.SIGINT)
        assert process.communicate()[0].endswith("0 of 1 files passed, 0 failed\n")
    assert (process.returncode, suite.has_left_a_process) == (130, False)
    (tmp_path / "go").touch()
    assert (suite.run(), suite.ran) == ((0, "1 of 1 files passed, 0 failed"), ["test_second"])


@long
def test_a_call_ends_when_its_minutes_are_up(tmp_path):
    assert Suite(tmp_path, a=WAITS_FOR_A_FILE).run("--minutes", "0.05") == (0, "0 of 1 files passed, 0 failed")


@long
def test_a_file_that_hangs_fails(tmp_path):
    suite = Suite(tmp_path, a=WAITS_FOR_A_FILE)
    assert suite.run("--hang-minutes", "0.05") == (1, "0 of 1 files passed, 1 failed")
    assert "FAILED tests/test_a.py - it hangs: no test has ended for 3 s" in suite.output


@long
def test_a_crash_a_broken_import_and_a_failed_teardown_fail_and_a_missing_package_skips(tmp_path):
    teardown = "@pytest.fixture\ndef bad():\n    yield\n    raise OSError\ndef test_it(bad): pass"
    crash, missing = "def test_it(): os.kill(os.getpid(), 9)", "pytest.importorskip('no_such_package')"
    suite = Suite(tmp_path, crash=crash, broken="import no_such_package", teardown=teardown, missing=missing)
    assert suite.run() == (1, "0 of 4 files passed, 3 failed, 1 skipped")


@long
@pytest.mark.parametrize("leaves", ["os._exit(0)", "pytest.exit('enough', 0)"])
def test_a_file_fails_if_a_test_ends_pytest_with_exit_code_0(tmp_path, leaves):
    suite = Suite(tmp_path, a=f"{PASSES}\ndef test_leaves(): {leaves}\ndef test_fails(): assert False")
    assert suite.run() == (1, "0 of 1 files passed, 1 failed")
    assert "exit code 0 before the end of tests/test_a.py::test_leaves" in suite.output


@long
def test_a_failure_stands_if_its_teardown_is_interrupted(tmp_path):
    source = """
    @pytest.fixture
    def slow_teardown():
        yield
        pathlib.Path("ending").touch()
        time.sleep(600)

    def test_fails(slow_teardown): assert False
    """
    with Suite(tmp_path, a=source).start() as process:
        wait_until((tmp_path / "ending").exists)
        process.send_signal(signal.SIGINT)
        assert process.communicate()[0].endswith("0 of 1 files passed, 1 failed\n")


@long
def test_a_killed_runner_leaves_no_job_running(tmp_path):
    suite = Suite(tmp_path, a=WAITS_FOR_A_FILE)
    with suite.start() as process:
        wait_until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
        process.kill()
        wait_until(lambda: not suite.has_left_a_process)


@long
def test_a_pass_in_a_slice_is_none_of_the_whole_run(tmp_path):
    suite = Suite(tmp_path, a=PASSES)
    suite.run("--slice")
    assert (suite.run(), suite.ran) == ((0, "1 of 1 files passed, 0 failed"), ["test_passes"])


@long
def test_a_test_of_wall_time_runs_alone_and_sleepers_run_together(tmp_path):
    meets_the_others = """
    @pytest.mark.waits
    def test_sleeper():
        while open("ran").read().count("test_sleeper") < 3:
            time.sleep(0.01)

    @pytest.mark.wall_time
    def test_timed():
        import psutil
        assert len(psutil.Process().parent().parent().children()) == 1
    """
    suite = Suite(tmp_path, **dict.fromkeys("abc", meets_the_others))
    assert (suite.run(), suite.ran) == ((0, "3 of 3 files passed, 0 failed"), ["test_sleeper"] * 3 + ["test_timed"] * 3)


@long
def test_the_cpu_time_of_a_file_includes_its_orphans(tmp_path):
    source = """
    def test_it():
        import sys
        busy = "import time\\nwhile time.process_time() < 2: pass"
        subprocess.run(["sh", "-c", '"$0" -c "$1" &', sys.executable, busy], stdout=subprocess.PIPE)
    """
    suite = Suite(tmp_path, a=source)
    suite.run()
    assert float(re.search(r"passed .* ([\d.]+) s CPU  tests/test_a.py", suite.output)[1]) >= 2


@long
def test_the_slice_installs_nothing_tolerates_skips_and_ends_like_pytest(tmp_path):
    installs = """
    def test_installs(pytestconfig):
        from tests.faults.clients.installation import cached
        cached(lambda *_: pytest.fail("it installs"), ["a-client"], pytestconfig.cache)
    """
    suite = Suite(tmp_path, a=f"{PASSES}\n@pytest.mark.wall_time\ndef test_timed(): pass", b=installs)
    code, last_line = suite.run("--slice")
    assert (code, suite.ran) == (0, ["test_installs", "test_passes"])
    assert re.fullmatch(r"1 passed, 1 skipped in [\d.]+s", last_line)
    tree = re.search(r"make slice TREE=(\w+)", suite.output)[1]
    suite.write("a", "def test_fails(): assert False")
    code, last_line = suite.run("--slice", tree)
    assert (code, last_line.startswith("1 failed, 0 passed, 1 skipped in ")) == (1, True)


@pytest.mark.faults("commands")
def test_a_rotating_test_runs_a_third_of_its_cases_except_at_night(tmp_path):
    cases = """
    @pytest.mark.rotating
    @pytest.mark.parametrize("case", range(6))
    def test_many(case): pass
    @pytest.mark.rotating
    def test_single(): pass
    @pytest.mark.rotating
    @pytest.mark.every_case
    @pytest.mark.parametrize("case", range(3))
    def test_exact(case): pass
    """
    suite = Suite(tmp_path, a=cases)
    assert suite.run()[0] == 0
    assert len(suite.ran) == 2 + 1 + 3
    assert suite.run("--size", "night")[0] == 0
    assert len(suite.ran) == 6 + 1 + 3


def test_a_run_fails_if_the_source_changes_meanwhile(tmp_path):
    suite = Suite(tmp_path, a="def test_edits(): pathlib.Path('tests/new.py').touch()")
    assert suite.run() == (1, "1 of 1 files passed, 0 failed")


@pytest.mark.faults("commands")
def test_a_second_call_beside_a_running_one_is_refused(tmp_path):
    suite = Suite(tmp_path, a="def test_sleeps(): time.sleep(600)")
    with suite.start():
        wait_until((tmp_path / "ran").exists)
        with suite.start() as second:
            assert second.communicate(timeout=120)[0] == ""
        assert second.returncode == 1

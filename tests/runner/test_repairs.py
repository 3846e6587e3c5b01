"""Which results outlast an edit, and what `make release` asks of its list."""

import json

import pytest

from tests.runner import durations
from tests.runner.suite import Suite

pytestmark = pytest.mark.faults("commands")

FAILS_ONCE = """
def test_b():
    is_first_try = not os.path.exists("tried")
    pathlib.Path("tried").touch()
    assert not is_first_try, "token 3 is 17"
"""
IN_NAT = "pytestmark = pytest.mark.faults('nat')\n"
WITH_LIST = """
import sys
from tests.runner import __main__, jobs, release
release.JOBS = [jobs.Job("tests/test_a.py", "commands", jobs.Lane.COMPUTING, keywords="listed")]
sys.exit(__main__.main())
"""


def test_an_edit_repeats_only_the_files_that_it_touches(tmp_path):
    uses_support = "def test_b():\n    if False: from tests.support.outer import thing"
    suite = Suite(tmp_path, a="def test_a(): pass", b=uses_support, c=f"{IN_NAT}def test_c(): pass")
    suite.edit("tests/support/outer.py", "from tests.support import inner\n")
    suite.edit("tests/support/inner.py", "DATA = 'words.txt'\n")
    suite.run()
    for path, repeated in {
        "NOTES.md": [],
        "tests/test_a.py": ["test_a"],
        "tests/support/inner.py": ["test_b"],
        "tests/support/words.txt": ["test_b"],
        "dsd_node/relay/server.py": ["test_c"],
    }.items():
        suite.edit(path)
        assert (suite.run(), suite.ran) == ((0, "3 of 3 files passed, 0 failed"), repeated), path
    suite.set_version("1.1.0")
    assert (suite.run()[0], suite.ran) == (0, ["test_a", "test_b", "test_c"])


def test_a_reworded_docstring_of_the_product_repeats_nothing_and_repairs_nothing(tmp_path):
    suite = Suite(tmp_path, a=f"{IN_NAT}def test_a(): pass", b=FAILS_ONCE)
    suite.edit("dsd_node/relay/server.py", "LIMIT = 3\n")
    suite.run()
    suite.edit("dsd_node/relay/server.py", '"""Its reason."""\n')
    assert (suite.run(), suite.ran) == ((1, "1 of 2 files passed, 1 failed"), [])
    suite.edit("dsd_node/relay/server.py", "LIMIT = 4\n")
    assert (suite.run()[0], suite.ran) == (0, ["test_a", "test_b"])


def test_a_wrong_token_is_not_tried_again_on_the_same_code(tmp_path):
    suite = Suite(tmp_path, a="def test_a(): pass", b=FAILS_ONCE)
    failed = 1, "1 of 2 files passed, 1 failed"
    assert (suite.run(), suite.ran) == (failed, ["test_a", "test_b"])
    assert (suite.run(), suite.ran) == (failed, [])
    assert (suite.run("--again"), suite.ran) == (failed, ["test_a"])
    suite.edit("NOTES.md")
    suite.edit("tests/test_a.py")
    assert (suite.run(), suite.ran) == (failed, ["test_a"])
    assert "FAILED tests/test_b.py::test_b - AssertionError: token 3 is 17" in suite.output


def test_any_edit_of_the_product_repeats_a_failed_file_and_taking_it_back_restores_the_failure(tmp_path):
    suite = Suite(tmp_path, a="def test_a(): pass", b=FAILS_ONCE)
    suite.run()
    suite.edit("dsd_node/relay/server.py")
    assert (suite.run(), suite.ran) == ((0, "2 of 2 files passed, 0 failed"), ["test_b"])
    assert "REPAIRED tests/test_b.py::test_b - AssertionError: token 3 is 17" in suite.output
    (tmp_path / "dsd_node/relay/server.py").unlink()
    assert (suite.run(), suite.ran) == ((1, "1 of 2 files passed, 1 failed"), [])


def test_a_pass_during_an_edit_that_touches_it_does_not_hold_once_the_edit_is_taken_back(tmp_path):
    suite = Suite(tmp_path, a="def test_a(): os.system(f'echo >> {__file__}')")
    source = (tmp_path / "tests/test_a.py").read_text()
    assert suite.run()[0] == 1
    (tmp_path / "tests/test_a.py").write_text(source)
    suite.run()
    assert suite.ran == ["test_a"]


def test_the_rotation_changes_with_the_version_and_not_with_an_edit(tmp_path):
    suite = Suite(tmp_path, a="@pytest.mark.rotating\n@pytest.mark.parametrize('case', range(3))\ndef test_a(case): pass")
    cases = []
    for version in ("1.0.0", "1.0.0", "1.0.0", "1.1.0", "1.2.0"):
        suite.set_version(version)
        suite.edit("tests/test_a.py")
        suite.run()
        cases += suite.ran
    assert cases == ["test_a[1]"] * 3 + ["test_a[2]", "test_a[0]"]


def test_a_release_runs_its_list_anew_on_each_tree_and_says_whether_make_faults_is_complete(tmp_path):
    suite = Suite(tmp_path, a="def test_listed(): pass\ndef test_other(): pass", b="def test_b(): pass")
    suite.program = ["-c", WITH_LIST]
    assert (suite.run("--release"), suite.ran) == ((0, "1 of 1 files passed, 0 failed"), ["test_listed"])
    assert "make faults for 1.0.0 is NOT complete: 0 of 2 files passed" in suite.output
    suite.run()
    suite.edit("NOTES.md")
    assert (suite.run("--release")[0], suite.ran) == (0, ["test_listed"])
    assert "make faults for 1.0.0 is complete: 2 of 2 files passed" in suite.output
    suite.run("--save-durations")
    stored = json.loads((tmp_path / durations.FILE).read_text())
    assert {kind: len(times) for kind, times in stored.items()} == {"faults": 2, "release": 1, "test": 0}


@pytest.mark.parametrize(
    "source",
    ["def test_listed(): pytest.skip('no uv')", "def test_listed(): pytest.skip('not applicable: no GPU')", ""],
    ids=["a missing tool", "not applicable", "no such test"],
)
def test_a_skip_on_the_list_fails_a_release(tmp_path, source):
    suite = Suite(tmp_path, a=source)
    suite.program = ["-c", WITH_LIST]
    assert suite.run("--release") == (1, "0 of 1 files passed, 0 failed, 1 skipped")


def test_a_failure_in_the_record_of_make_faults_fails_a_release(tmp_path):
    suite = Suite(tmp_path, a="def test_listed(): pass", b=FAILS_ONCE)
    suite.program = ["-c", WITH_LIST]
    suite.run()
    assert suite.run("--release") == (1, "1 of 1 files passed, 0 failed")
    assert "FAILED tests/test_b.py::test_b" in suite.output


def test_a_list_that_is_cut_off_fails_a_release(tmp_path):
    suite = Suite(tmp_path, a="def test_listed(): time.sleep(600)")
    suite.program = ["-c", WITH_LIST]
    assert suite.run("--release", "--minutes", "0.05") == (1, "0 of 1 files passed, 0 failed")

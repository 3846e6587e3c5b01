"""`make changed` picks the fault groups by the paths of a diff."""

import subprocess

import pytest

from tests.changed import EVERY_GROUP, ROOT, TOUCHED, Change, changed_files, touched_groups
from tests.tiers import GROUPS


@pytest.mark.sampled("commands")
@pytest.mark.parametrize(
    ("paths", "groups"),
    [
        (["dsd_node/relay/server.py"], ["nat"]),
        (["dsd_client/gateway/static/app.js", "dsd_node/relay/server.py"], ["nat", "web"]),
        (["tests/faults/test_failover.py"], ["failover"]),
        (["tests/faults/nat/test_status.py"], ["nat"]),
        (["tests/faults/windows/conftest.py"], ["windows"]),
        (["tests/faults/windows/suite.py"], ["windows"]),
        (["tests/faults/week/steps/power.py"], ["week"]),
        (["docs/HTTP.md"], ["commands", "differential"]),
        (["tests/faults/test_that_was_deleted.py", "tests/test_lint.py", "LICENSE"], []),
    ],
)
def test_a_path_selects_its_groups(paths, groups):
    assert touched_groups(paths) == groups


@pytest.mark.parametrize(
    ("path", "user", "bystander"),
    [
        ("tests/faults/nat/enter.py", "faults/nat/test_club.py", "faults/test_failover.py"),
        ("tests/faults/nat/test_club.py", "faults/nat/test_club_recipes.py", "faults/nat/test_status.py"),
        ("tests/virtual_gpu.py", "faults/depth/test_failover.py", "faults/test_failover.py"),
        ("tests/releases.py", "faults/test_releases.py", "faults/test_failover.py"),
        ("tests/stored_formats/51a1bf0e/browser.json", "faults/test_page_documents.py", "faults/test_failover.py"),
        ("tests/runner/durations.json", "runner/test_plan.py", "documents/test_documents.py"),
    ],
)
def test_a_support_file_touches_only_the_tests_that_use_it(path, user, bystander):
    change = Change([path])
    assert (change.touches(f"tests/{user}", "core"), change.touches(f"tests/{bystander}", "core")) == (True, False)


def test_only_the_product_and_its_pins_may_repair_any_test():
    product = ["dsd_node/relay/server.py", "proto/dsd/v1/peer.proto", "constraints.txt"]
    others = [".gitignore", "docs/speed.svg", "Makefile", "benchmarks/chart.py", "dsd_engine/weights/toy_model/README.md"]
    assert [path for path in product + others if Change([path]).has_product_code] == product


def test_the_table_names_existing_paths_and_reaches_every_group():
    assert [start for start in TOUCHED if not list(ROOT.glob(start.rstrip("/") + "*"))] == []
    assert {group for groups in TOUCHED.values() if groups != EVERY_GROUP for group in groups.split()} == set(GROUPS)


def test_every_source_package_selects_a_group():
    assert all(touched_groups([f"{package.name}/new.py"]) for package in ROOT.glob("dsd_*"))


def test_a_change_has_the_branchs_commits_and_uncommitted_files_but_not_later_ones_of_the_base(tmp_path):
    def git(*arguments):
        identity = "-c", "user.name=test", "-c", "user.email=test@example.org"
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    def commit(name):
        (tmp_path / name).write_text(name)
        git("add", name)
        git("commit", "--message", name)

    git("init", "--initial-branch=main")
    commit("edited")
    git("branch", "work")
    commit("on main")
    git("checkout", "work")
    commit("committed")
    (tmp_path / "edited").write_text("again")
    (tmp_path / "new").touch()
    assert changed_files("main", tmp_path) == ["committed", "edited", "new"]

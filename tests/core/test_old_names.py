"""Programs written for a released version find what they import, and its documented commands run."""

import subprocess
import sys
from importlib import import_module
from pkgutil import resolve_name
from unittest import mock

import pytest
from dsd_node.quotas import Limits, Quotas

from dsd_core.errors import OutOfCapacity
from dsd_core.old_names import MODULES, NAMES, OldNames


def test_every_old_module_path_imports() -> None:
    for old, new in MODULES.items():
        assert new not in MODULES
        assert import_module(old).__doc__ == import_module(new).__doc__


@pytest.mark.parametrize("old", ["dsd_node.appointments", "dsd_client.bench.prompt_file", "dsd_core.cleanup"])
def test_an_old_path_works_as_the_first_import_of_a_process(old: str) -> None:
    done = subprocess.run([sys.executable, "-s", "-c", f"import {old}; print({old}.__doc__)"], capture_output=True, text=True)
    assert done.stdout == f"{import_module(MODULES[old]).__doc__}\n", done.stderr


def test_every_old_name_is_the_current_object() -> None:
    for old, new in NAMES.items():
        module, _, name = old.rpartition(".")
        current = new if ":" in new else f"{MODULES.get(module, module)}:{new}"
        assert getattr(import_module(module), name) == resolve_name(current), old


@pytest.mark.parametrize(("old", "name"), [("dsd_core.network.address", "Address"), ("dsd_node.appointments", "Appointments")])
def test_a_star_import_brings_the_old_names(old: str, name: str) -> None:
    namespace = {}
    exec(f"from {old} import *", namespace)
    assert namespace[name] is getattr(import_module(old), name)


def test_patching_an_old_name_reaches_the_current_one() -> None:
    holder = import_module(MODULES["dsd_node.appointments"])
    original = holder.RetryHints
    with mock.patch("dsd_node.appointments.Appointments") as stand_in:
        assert holder.RetryHints is stand_in
    assert holder.RetryHints is original
    assert import_module("dsd_core.network.address") is import_module("dsd_core.address")


def test_what_it_held_is_the_same_and_no_copy() -> None:
    from dsd_core.embedded.muon import Muon as Old  # type: ignore[import-not-found]

    from dsd_training.muon import Muon

    assert Old is Muon


def test_a_name_that_never_was_is_not_found() -> None:
    with pytest.raises(ImportError, match="Moon"):
        from dsd_core.embedded.muon import Moon  # noqa: F401


def test_they_are_looked_up_once() -> None:
    OldNames.install()
    assert sum(isinstance(finder, OldNames) for finder in sys.meta_path) == 1


@pytest.mark.parametrize("name", ["train", "evaluate"])
def test_a_command_runs_by_its_old_name(name: str) -> None:
    command = [sys.executable, "-m", f"dsd_core.embedded.{name}", "--help"]
    said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert f"python -m dsd_training.{name}" in said


def test_an_argument_is_taken_by_its_old_name_but_not_by_both() -> None:
    quotas = Quotas(Limits(kv_bytes=8000, sessions=16, calls=32))
    quotas.open_session(b"small", "alice", nbytes=1000)
    assert b"small" in quotas
    with pytest.raises(OutOfCapacity):
        quotas.open_session(b"large", "bob", nbytes=9000)
    with pytest.raises(TypeError, match="first"):
        quotas.open_session(b"both", "bob", nbytes=1, first=1)

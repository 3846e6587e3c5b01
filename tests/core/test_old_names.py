"""Programs written for the first release find what they import, and its documented commands run."""

import subprocess
import sys
from importlib import import_module

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.old_names import MODULES, NAMES, OldNames
from dsd_node.quotas import Limits, Quotas


@pytest.mark.parametrize("old", MODULES)
def test_a_module_is_found_by_its_old_name(old: str) -> None:
    module, holder = import_module(old), import_module(MODULES[old])
    assert module.__name__ == old
    assert module.__doc__ == holder.__doc__


@pytest.mark.parametrize("old", NAMES)
def test_what_has_another_name_is_found_too(old: str) -> None:
    module, _, name = old.rpartition(".")
    assert getattr(import_module(module), name) is getattr(import_module(MODULES[module]), NAMES[old])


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

"""Names that earlier releases offered still import, and their documented commands still run."""

import inspect
import subprocess
import sys
from importlib import import_module
from pkgutil import resolve_name
from unittest import mock

import pytest
from dsd_node.quotas import Limits, Quotas

from dsd_client import Client
from dsd_core.errors import OutOfCapacity
from dsd_core.old_names import MODULES, NAMES, OldNames
from dsd_core.old_names.members import KEYWORDS, MEMBERS
from tests.conftest import POSITIONS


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
def test_a_star_import_includes_the_old_names(old: str, name: str) -> None:
    namespace = {}
    exec(f"from {old} import *", namespace)
    assert namespace[name] is getattr(import_module(old), name)


def test_a_lane_hears_of_progress_once() -> None:
    lane = import_module("dsd_core.decoding.lane").Lane(1, None)
    assert [lane.hear([3]), lane.hear([3]), lane.answered] == [True, False, True]


def test_patching_an_old_name_reaches_the_current_one() -> None:
    holder = import_module(MODULES["dsd_node.appointments"])
    original = holder.RetryHints
    with mock.patch("dsd_node.appointments.Appointments") as stand_in:
        assert holder.RetryHints is stand_in
    assert holder.RetryHints is original
    assert import_module("dsd_core.network.address") is import_module("dsd_core.address")


def test_a_class_imported_by_its_old_path_is_the_same_object() -> None:
    from dsd_core.embedded.muon import Muon as Old  # type: ignore[import-not-found]

    from dsd_training.muon import Muon

    assert Old is Muon


def test_an_unknown_name_in_an_old_module_raises_import_error() -> None:
    with pytest.raises(ImportError, match="Moon"):
        from dsd_core.embedded.muon import Moon  # noqa: F401


def test_installing_the_import_hook_again_adds_no_second_finder() -> None:
    OldNames.install()
    assert sum(isinstance(finder, OldNames) for finder in sys.meta_path) == 1


@pytest.mark.faults("core")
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


def test_every_old_member_is_the_current_one() -> None:
    for path, renamed in MEMBERS.items():
        owner = resolve_name(path)
        for old, new in renamed.items():
            if ":" in new:
                member = getattr(owner, old)
                assert getattr(member, "fget", member) is resolve_name(new)
            elif vars(owner)[old] is not vars(owner).get(new):
                assert new in inspect.get_annotations(owner) or new in owner.__init__.__code__.co_names, (path, new)
                instance = object.__new__(owner)
                vars(instance)[new] = mock.sentinel.value
                assert getattr(instance, old) is mock.sentinel.value


def test_every_old_keyword_is_passed_on_as_a_current_one() -> None:
    for path, renamed in KEYWORDS.items():
        function = resolve_name(path)
        for old, new in renamed.items():
            assert {old, new} & inspect.signature(function).parameters.keys() == {new}, path
            with pytest.raises(TypeError, match=f"multiple values for keyword argument '{new}'"):
                function(**{old: 1, new: 1})


async def test_a_client_method_works_by_its_old_name(one_stage, target) -> None:
    async with Client([one_stage.nodes[0].address], str(target), "none") as client:
        assert await client.answer_room(prompt_tokens=10) == POSITIONS - 10


def test_current_code_loads_no_retired_code() -> None:
    program = "import sys, dsd_client.client, dsd_client.gateway.requests; print([m for m in sys.modules if '.retired' in m])"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"


def test_the_retired_schema_resolves_references() -> None:
    from dsd_client.chat.argument_schema import ArgumentSchema

    schema = ArgumentSchema({"properties": {"zip": {"$ref": "#/$defs/zip"}}, "$defs": {"zip": {"type": "string"}}})
    assert (schema.value("zip").written("123"), schema.as_json("count", "123")) == ('"123"', "123")


def test_the_retired_guard_engages_when_pipelining_is_slower() -> None:
    from dsd_core.decoding.lookahead.guard import TOKENS, Guard

    guard = Guard()
    guard.on_tokens(0, now=0.0)
    guard.on_tokens(TOKENS, now=2.0 * TOKENS)
    assert guard.is_due
    guard.decide(promised=1.0)
    assert guard.engaged


def test_retired_properties_follow_the_current_estimates() -> None:
    from dsd_core.decoding.frames import ComputeTime
    from dsd_core.decoding.lookahead.estimates import ROW_SHARE, Estimates

    estimates = Estimates()
    estimates.on_answered(1, 1.0, ComputeTime(1.0, 1.0), is_usual=False)
    assert estimates.careful_node_seconds == pytest.approx(ROW_SHARE)
    assert not estimates.frames_share

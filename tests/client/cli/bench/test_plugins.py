"""Plug-ins that the command line of `bench` names."""

import sys

import pytest

from dsd_client.__main__ import cli
from dsd_client.cli.bench.modes import STREAMING
from dsd_client.cli.bench.plugins import Plugins
from dsd_core.cli.settings import settable
from dsd_core.errors import PluginFailed, UsageError

IDEAS = """
def rule(draft, importance): return True
def signal(draft): return 0
class Own:
    def guess(self, contexts, count): ...
x = 1
"""
FILES = {"own_ideas": IDEAS, "own_broken": "import no_such_dependency", "own_slow": "raise KeyboardInterrupt"}


@pytest.fixture(autouse=True)
def in_a_directory_with_modules(tmp_path, monkeypatch):
    for name, source in FILES.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    sys.modules.pop("own_ideas", None)


def test_plugins_are_imported_from_the_current_directory_and_a_class_is_instantiated():
    plugins = Plugins.load(["own_ideas:rule"] * 2, "own_ideas:signal", "own_ideas:Own")
    ideas = sys.modules["own_ideas"]
    [mode] = plugins.variants(STREAMING)
    assert (mode.name, mode.exact) == ("streaming, own_ideas:rule", "streaming")
    assert (mode.options["acceptance"], mode.options["importance"]) == (ideas.rule, ideas.signal)
    assert isinstance(plugins.drafter.value, ideas.Own)


def test_a_signal_without_a_rule_is_tried_with_adaptive_acceptance():
    [mode] = Plugins.load([], "own_ideas:signal", None).variants(STREAMING)
    assert (mode.options["acceptance"], mode.options["importance"].__name__) == ("adaptive", "signal")


@pytest.mark.parametrize(
    ("reference", "cause"),
    [
        ("own_ideas", "not MODULE:NAME"),
        ("./own_ideas.py:rule", "not MODULE:NAME"),
        ("own_ideas.py:rule", "no module own_ideas.py"),
        ("nowhere.ideas:rule", "no module nowhere.ideas"),
        ("own_ideas:other", "has no other"),
        ("signal:entropy", r"from .*signal\.py, has no entropy.*rename your file"),
        ("own_ideas:x", "of type int"),
    ],
)
def test_a_reference_to_no_plugin_is_refused(reference, cause):
    with pytest.raises(UsageError, match=cause):
        Plugins.load([reference], None, None)


def test_a_module_that_raises_fails_with_its_own_traceback(capsys):
    with pytest.raises(PluginFailed, match="no_such_dependency"):
        cli.main(["bench", "--join", "127.0.0.1:1", "--rule", "own_broken:rule"], standalone_mode=False)
    assert 'own_broken.py", line 1' in capsys.readouterr().err


def test_ctrl_c_during_an_import_is_no_fault_of_the_plugin():
    with pytest.raises(KeyboardInterrupt):
        Plugins.load(["own_slow:rule"], None, None)


def test_no_setting_or_variable_can_name_code():
    assert settable(cli.commands["bench"]).keys().isdisjoint({"rule", "importance", "own-drafter"})

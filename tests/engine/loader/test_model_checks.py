"""`dsd plan` checks a model once, and again whenever anything changes that the result depends on."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from dsd_core.errors import UnsupportedModel
from dsd_core.model_settings import ModelSettings
from dsd_engine.chat.support import FormatSupport
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader import model_checks
from dsd_engine.loader.model_checks import ModelChecks, check_model
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.retention.deletion import Kind
from tests.engine.weights.gguf.small_model import write_model

PASSED = ModelChecks(FormatSupport(True, "no reasoning"), FormatSupport(None, "generic calls"), "greedy")


class Rig:
    """A real file, with stand-ins for llama.cpp's library and for the checks themselves."""

    def __init__(self, folder, monkeypatch):
        self.path, self.library, self.stored = write_model(folder / "small.gguf"), folder / "libllama.so", folder / "checks"
        self.library.write_text("one build")
        self.dry_run, self.probe = Mock(return_value=True), Mock(return_value=PASSED)
        self.build, self.options, self.settings, self.overrides = "llama.cpp 1.0", MemoryOptions(), ModelSettings(), {}
        self.monkeypatch = monkeypatch
        monkeypatch.setattr(model_checks, "require_loadable", self.dry_run)
        monkeypatch.setattr(model_checks, "_probe_formats", self.probe)
        monkeypatch.setattr(model_checks.library, "candidates", lambda: (self.library,))
        monkeypatch.setattr(model_checks.stored_models, "root", lambda: folder)

    def check(self):
        model = replace(find(str(self.path)).with_settings(self.settings), overrides=self.overrides)
        return check_model(model, Mock(GgufRuntime, build=self.build), self.options)


@pytest.fixture
def checks(tmp_path, monkeypatch):
    return Rig(tmp_path, monkeypatch)


def test_a_model_that_has_passed_is_not_checked_again_and_the_sweep_knows_its_file(checks):
    assert checks.check() == checks.check() == PASSED
    assert (checks.dry_run.call_count, checks.probe.call_count) == (1, 1)
    assert list(map(Kind.SMALL_CACHE.owns, checks.stored.iterdir())) == [True]


CHANGES = {
    "header": lambda rig: write_model(rig.path, {"general.name": "another model, with a longer title than before"}),
    "library": lambda rig: rig.library.write_text("another build"),
    "build": lambda rig: setattr(rig, "build", "llama.cpp 1.1"),
    "release": lambda rig: rig.monkeypatch.setattr(model_checks, "RELEASE", "99.0.0"),
    "KV cache": lambda rig: setattr(rig, "options", rig.options.with_kv_setting("q8_0")),
    "given template": lambda rig: setattr(rig, "settings", ModelSettings(template="a" * 64)),
    "template beside it": lambda rig: setattr(rig, "overrides", {"tokenizer.chat_template": b"other"}),
    "damaged result": lambda rig: next(rig.stored.iterdir()).write_text('{"chat": 1'),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_any_input_repeats_the_checks(checks, change):
    checks.check()
    CHANGES[change](checks)
    assert (checks.check(), checks.dry_run.call_count, checks.probe.call_count) == (PASSED, 2, 2)


def test_neither_a_failure_nor_a_skipped_dry_run_is_kept(checks):
    checks.dry_run.side_effect = [UnsupportedModel("it aborts", "choose another"), False, True]
    checks.probe.side_effect = [PASSED, replace(PASSED, chat=FormatSupport(False, "the disk is full"))]
    with pytest.raises(UnsupportedModel):
        checks.check()
    assert (checks.check(), checks.check().chat.understood) == (PASSED, False)
    assert not checks.stored.exists()


def test_a_cache_that_cannot_be_written_changes_nothing(checks):
    checks.stored.write_text("a file in the folder's place")
    assert checks.check() == PASSED

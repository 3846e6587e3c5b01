"""The random runs notice a planted bug of each kind."""

import pytest

from dsd_client import Client
from tests.simulation.random_run import run_seed
from tests.simulation.span import FakeKvCache, FakeSpan

pytestmark = pytest.mark.faults("simulation")

TWO_STAGES, THREE_MACHINES = 2, 0
"""Seeds with these households."""


def test_a_wrong_cached_prefix_on_one_stage_is_noticed(monkeypatch):
    keep = FakeSpan.keep
    monkeypatch.setattr(FakeSpan, "keep", lambda span, cache, line: keep(span, cache, line[::-1] if span.starts else line))
    assert "is not the model's" in run_seed(TWO_STAGES, 60, ["chat"]).violation


def test_a_leaked_kv_cache_is_noticed(monkeypatch):
    close = FakeKvCache.close
    monkeypatch.setattr(FakeKvCache, "close", lambda cache: cache.capacity == 1 or close(cache))
    assert "KV cache for nobody" in run_seed(TWO_STAGES, 0).violation


def test_a_client_that_ignores_its_trust_list_is_noticed(monkeypatch):
    monkeypatch.setattr("tests.simulation.users.Client", lambda *given, trust=None, **options: Client(*given, **options))
    monkeypatch.setattr("tests.simulation.users.User.wants_to_ask", lambda user: not user.tasks)
    assert "who does not trust it" in run_seed(THREE_MACHINES, 40, ["queue_up"]).violation

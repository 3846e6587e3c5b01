"""A node refuses to start without a usable KV cache, and says when it limits the context length."""

import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity
from dsd_node.commands.start import serve
from dsd_node.kv_capacity import GIB, cache_tokens, context_length, require_usable_kv_cache, warn_of_short_context
from dsd_node.limits.kv_budget import KvBudget
from dsd_node.node_config import NodeConfig
from tests.conftest import LAYERS

TOKEN_BYTES, MAX_POSITIONS = 1 << 17, 131_072
SPAN = SimpleNamespace(layers=range(32), weight_bytes=5 * GIB, kv_bytes=lambda tokens: tokens * TOKEN_BYTES)


def given(memory_gib, layers="0:32"):
    memory = int(memory_gib * GIB)
    config = NodeConfig("model", layers, Address("127.0.0.1", 0), memory=memory)
    return SPAN, KvBudget(max(0, memory - SPAN.weight_bytes), config.peer_share), MAX_POSITIONS, config


def test_the_refusal_names_amounts_of_memory_that_suffice(caplog):
    with pytest.raises(OutOfCapacity, match="raise --memory") as refused:
        require_usable_kv_cache(*given(5.01))
    least, full = map(float, re.findall(r"([\d.]+) GiB", str(refused.value)))
    require_usable_kv_cache(*given(least))
    with pytest.raises(OutOfCapacity):
        require_usable_kv_cache(*given(least - 0.01))
    warn_of_short_context(*given(full))
    assert not caplog.messages


def test_the_advised_memory_exceeds_the_given_one_when_the_plan_limits_a_request(caplog):
    span, budget, _, config = given(7)
    warn_of_short_context(span, KvBudget(budget.total, config.peer_share, span.kv_bytes(1024)), 2048, config)
    assert float(re.search(r"raise --memory \(([\d.]+) for all", caplog.text)[1]) > 7


@pytest.mark.parametrize(("layers", "advice"), [("0:32", "serve fewer --layers"), (None, "raise --context-length")])
def test_a_short_context_is_reported_in_tokens_with_a_remedy(caplog, layers, advice):
    warn_of_short_context(*given(7, layers))
    [message] = caplog.messages
    assert "holds 16384 tokens, so a request may use 14336 of the model's 131072" in message
    assert advice in message


def test_a_private_swarm_is_not_warned_of_a_limit_for_first_requests(caplog):
    span, budget, _, config = given(7)
    warn_of_short_context(span, budget, 14336, config, is_private=True)
    assert not caplog.messages
    for is_private in (True, False):
        warn_of_short_context(span, budget, 14337, config, is_private=is_private)
    assert ["a client's first" in message for message in caplog.messages] == [False, True]


def test_a_limit_that_binds_only_first_requests_is_named_as_that(caplog):
    span, budget, _, config = given(7)
    warn_of_short_context(span, budget, 14336, config)
    assert int(re.search(r"so a client's first request may use (\d+) of the model's 14336;", caplog.text)[1]) < 14336


def test_a_context_that_suffices_for_agents_is_no_cause_for_a_warning_unless_more_was_asked_for(caplog):
    span, budget, _, config = given(21)
    warn_of_short_context(span, budget, 262_144, config, is_private=True)
    assert not caplog.messages
    asking = replace(config, sizing=replace(config.sizing, context_length=200_000))
    warn_of_short_context(span, budget, 262_144, asking, is_private=True)
    assert "a request may use 114688 of the model's 262144" in caplog.text


@pytest.mark.parametrize(("is_private", "context"), [(True, 32_000), (False, 28_000)])
def test_snapshots_add_no_advertised_token(is_private, context):
    budget = KvBudget(SPAN.kv_bytes(32_000 + 17_000), 0.25, SPAN.kv_bytes(context))
    total = cache_tokens(SPAN, budget, is_private=is_private)
    assert (total, context_length(SPAN, budget, stranger=False)) == (32_000, context)


def test_a_lack_of_free_memory_is_not_blamed_on_the_memory_option():
    span, _, max_positions, config = given(64)
    with pytest.raises(OutOfCapacity, match="free some memory"):
        require_usable_kv_cache(span, KvBudget(0, config.peer_share), max_positions, config)


async def test_a_node_without_kv_cache_never_reports_ready(target, capsys):
    config = NodeConfig(str(target), f"0:{LAYERS}", Address("127.0.0.1", 0), device="cpu", memory=1000, json=True)
    with pytest.raises(OutOfCapacity, match="leave no usable KV cache"):
        await serve(config)
    assert not capsys.readouterr().out

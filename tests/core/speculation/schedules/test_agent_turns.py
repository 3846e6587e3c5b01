"""The default policy over an agent's turns in virtual time, on hosts as slow and as unsteady as the test bed's."""

from dataclasses import replace
from functools import cache

import pytest

from dsd_core.speculation.schedules.blocking import BlockingPolicy
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import RACE_HOST, Gpus, GpuWorld, Rig
from testbed.emulation.simulated_turns import ANSWER_TOKENS, HITS, Turns, take_turns
from testbed.emulation.virtual_time import acceptance

pytestmark = pytest.mark.faults("core")

SEEDS = range(1, 11)


def on(profile, **setting):
    return Gpus(PROFILES[profile], **{"host": RACE_HOST} | setting)


@cache
def llama(depth, candidates=4):
    return take_turns(on("dense", depth=depth, has_kv_rows=True), is_hybrid=False, head=None, turns=6, candidates=candidates)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("profile", ["fast-moe", "fast-dense", "dense-12gb"])
def test_the_default_keeps_up_with_its_better_source(profile, seed):
    default, head, model = (
        take_turns(on(profile), is_hybrid=True, seed=seed, turns=4, **absent).tpot
        for absent in ({}, {"model": None}, {"head": None})
    )
    assert min(head, model) / default >= 0.97


@pytest.mark.parametrize("seed", [1, 2, 3, 7])
def test_a_busy_spell_of_the_host_starts_no_trial_of_a_slower_draft_model(seed):
    slow_hops = replace(RACE_HOST, hop=3.6, unprobed_hop=3.1, around_pass=1.2, head_step=0.7, row=1.0)
    assert take_turns(on("fast-moe", host=slow_hops), is_hybrid=True, seed=seed).drafter_rows_per_token == 0


@pytest.mark.parametrize("depth", [1400, 94_000])
def test_trees_beat_chains_of_the_same_schedule(depth):
    assert llama(depth, candidates=1).tpot / llama(depth).tpot > 1.05


@pytest.mark.parametrize("depth", [1400, 94_000])
def test_trees_beat_a_fixed_chain_that_replays_its_graphs(depth):
    rigs = [Rig(on("dense", depth=depth, has_kv_rows=True, seed=100 + turn)) for turn in range(len(llama(depth).rigs))]
    for turn, rig in enumerate(rigs):
        GpuWorld(BlockingPolicy(4), acceptance(HITS, seed=1).beginning_at(turn * ANSWER_TOKENS), rig)
    chains = Turns(rigs, [rig.answer(ANSWER_TOKENS) for rig in rigs])
    assert chains.replayed_share > 0.6
    assert chains.tpot / llama(depth).tpot > 1.03


@pytest.mark.parametrize(("depth", "most"), [(1400, 8), (94_000, 9)])
def test_an_idle_gpu_drafts_few_rows_per_token(depth, most):
    assert llama(depth).drafter_rows_per_token < most

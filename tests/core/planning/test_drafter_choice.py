"""The size of a draft model, for the models of a 14B's family on a mid-range card."""

from random import Random

import pytest

from dsd_core.planning.drafter_choice import LARGER_ACCEPTANCE, DraftModel, Round, choose_draft_model
from dsd_core.planning.memory.hardware import GPU_BYTES_PER_SECOND, UNIFIED_BYTES_PER_SECOND

SMALL = DraftModel("0.5B", 680_000_000, 1_050_000_000)
LARGER = DraftModel("1.5B", 1_120_000_000, 1_620_000_000, LARGER_ACCEPTANCE)
FAMILY = SMALL, LARGER


def chosen(network_seconds, pass_seconds=0.035, speed=GPU_BYTES_PER_SECOND, **options):
    return choose_draft_model(FAMILY, Round(network_seconds + pass_seconds, network_seconds), speed, **options)


@pytest.mark.parametrize(("seconds", "model"), [(0.001, SMALL), (0.03, SMALL), (0.14, LARGER), (0.25, LARGER)])
def test_the_larger_model_drafts_once_the_round_trip_is_long(seconds, model):
    assert chosen(seconds) == model


@pytest.mark.parametrize("held", FAMILY)
def test_a_lan_keeps_the_smallest_however_slow_its_stages_are(held):
    assert chosen(0.004, pass_seconds=2.0, held=held) == SMALL


def test_a_slow_gpu_drafts_too_slowly_for_the_larger_model():
    assert chosen(0.14, speed=UNIFIED_BYTES_PER_SECOND) == SMALL


@pytest.mark.parametrize("pass_seconds", [0.035, 0.4, 5.0])
def test_a_cpu_keeps_the_smallest_however_long_a_round_is(pass_seconds):
    assert chosen(0.14, pass_seconds, speed=None) == SMALL


@pytest.mark.parametrize(("free_bytes", "model"), [(0, SMALL), (LARGER.memory - 1, SMALL), (LARGER.memory, LARGER)])
def test_the_larger_model_must_fit(free_bytes, model):
    assert chosen(0.14, free_bytes=free_bytes) == model


def test_a_loaded_model_is_not_replaced_for_the_memory_that_it_takes_itself():
    assert chosen(0.14, free_bytes=0, held=LARGER) == LARGER


@pytest.mark.parametrize("pass_seconds", [0.005, 0.035, 0.5])
def test_jitter_of_a_half_changes_the_choice_at_most_once_at_any_distance(pass_seconds):
    random = Random(0)
    for milliseconds in range(1, 300, 3):
        held, changes = SMALL, 0
        for _ in range(30):
            earlier, held = held, chosen(random.uniform(0.5, 1.5) * milliseconds / 1000, pass_seconds, held=held)
            changes += held != earlier
        assert changes <= 1, milliseconds

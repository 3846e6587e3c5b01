"""A smoke test of the ablation benchmark."""

import pytest

from benchmarks.speculation import ablation
from benchmarks.speculation.ablation_setups import SETUPS, Trial


@pytest.mark.parametrize("mechanism", ablation.MECHANISMS.values(), ids=ablation.MECHANISMS)
def test_every_ablated_mechanism_exists_and_has_setups(mechanism):
    with mechanism.switched_off():
        assert set(mechanism.setups) <= SETUPS.keys()


@pytest.mark.faults("benchmarks")
def test_every_setup_is_used_and_answers():
    assert {name for mechanism in ablation.MECHANISMS.values() for name in mechanism.setups} == SETUPS.keys()
    assert all(setup.tpot(Trial(delay=10, rate=0.8, seed=0, tokens=8)) > 0 for setup in SETUPS.values())


@pytest.mark.faults("benchmarks")
async def test_answers_take_longer_without_a_schedule_or_a_mechanism(capsys):
    await ablation.main(["--mechanisms", "plain,floor", "--seeds", "1", "--tokens", "48"])
    rows = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("│")]
    assert [row[0].strip() for row in rows] == ["plain", "floor"]
    assert all(float(row[1]) > 1.03 for row in rows)

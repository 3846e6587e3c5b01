"""The limit of what a hybrid could gain from both GPUs at once."""

import pytest

from benchmarks.speculation.overlap import limit
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import FREE_HOST, RACE_HOST, Gpus


@pytest.mark.parametrize("host", [FREE_HOST, RACE_HOST], ids=["no host time", "test bed"])
@pytest.mark.parametrize("profile", ["fast-dense", "dense-12gb"])
def test_new_graphs_take_much_of_what_a_further_frame_could_gain_a_hybrid(profile, host):
    gpus = Gpus(PROFILES[profile], host=host)
    assert 1 < limit(gpus, keeps_graphs=False) < 1.15 < limit(gpus, keeps_graphs=True)

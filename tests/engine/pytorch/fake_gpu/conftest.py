import pytest

from dsd_engine.pytorch import devices


@pytest.fixture
def hooks():
    """The fake device's hooks. A comparison with the CPU that has passed is not repeated, unless a test clears it."""
    from tests.engine.pytorch.fake_gpu.device import hooks

    yield hooks
    hooks.clear()


@pytest.fixture
def unchecked():
    devices._error_against_cpu.cache_clear()
    yield
    devices._error_against_cpu.cache_clear()

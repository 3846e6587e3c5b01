"""The timeline's probes name today's functions, and its drawing shows only what lies between two passes."""

from importlib import import_module

from benchmarks.timeline import probes
from benchmarks.timeline.command import Step, timeline


def test_every_probe_finds_its_function():
    paths = [(module, path) for module, steps in probes.STEPS.items() for path in steps]
    assert [path for module, path in paths if not hasattr(*probes.owner_of(import_module(module), path))] == []


def test_work_during_a_pass_is_left_out():
    steps = [
        Step(0.000, 0.010, "worker 1", "pass"),
        Step(0.005, 0.006, "gateway", "detokenize"),
        Step(0.011, 0.013, "node 1", "compress"),
        Step(0.014, 0.020, "worker 2", "pass"),
    ]
    heading, only = timeline(steps)
    assert heading.startswith("worker 1 -> worker 2: 4.0 ms")
    assert only.split()[:5] == ["1.00", "2.00", "node", "1:", "compress"]

"""The bottleneck of a swarm, its spans without a replica, and its nodes in no pipeline."""

from dataclasses import replace

from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.weak_points import WeakPoints


def node(name, first, end, layer_seconds=0.01):
    return SpanHolder(name, range(first, end), Speed(layer_seconds))


def test_the_bottleneck_is_where_all_replicas_together_are_slowest():
    slow = [node("a", 0, 4, 0.03), node("b", 0, 4, 0.03)]
    assert WeakPoints.of([*slow, node("c", 4, 8)], 8).bottlenecks == {"a": "compute", "b": "compute"}
    assert WeakPoints.of([*slow, node("c", 4, 8, 0.02)], 8).bottlenecks == {"c": "compute"}


def test_a_slow_uplink_is_a_bottleneck_unless_its_node_is_last():
    link = {"row_seconds": {"other": 0.009}, "usual_row_seconds": 0.009}
    first, last = node("a", 0, 4, 0.001), node("b", 4, 8, 0.002)
    assert WeakPoints.of([replace(first, **link), last], 8).bottlenecks == {"a": "uplink"}
    assert WeakPoints.of([first, replace(last, **link)], 8).bottlenecks == {"b": "compute"}


def test_layers_in_no_pipeline_are_no_replica():
    weak = WeakPoints.of([node("a", 0, 4), node("b", 4, 8), node("c", 4, 6), node("d", 6, 8), node("stray", 0, 5)], 8)
    assert (weak.irreplaceable, weak.unconnected) == ({"a"}, {"stray"})


def test_whole_replicas_and_a_swarm_with_a_gap_have_no_weak_point():
    for nodes in ([node("a", 0, 8), node("b", 0, 8, 0.1)], [node("a", 0, 4), node("b", 5, 8)]):
        assert WeakPoints.of(nodes, 8) == WeakPoints({}, frozenset(), frozenset())

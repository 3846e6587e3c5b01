"""The no-op nodes by which CUDA tells the shapes of a pass apart."""

from random import Random

from dsd_engine.llama_cpp.worker.graph_keys import MAX_SHAPES, GraphKeys


def test_each_piece_of_each_shape_keeps_a_key_of_its_own():
    keys, pieces = GraphKeys(), [(shape, piece) for shape in range(MAX_SHAPES) for piece in ((0, 5), (5, 9))]
    nodes = {(shape, piece): keys.of(shape).node_for(piece) for shape, piece in pieces}
    assert len(set(nodes.values())) == len(pieces)
    assert {(shape, piece): keys.of(shape).node_for(piece) for shape, piece in reversed(pieces)} == nodes


def test_a_further_shape_takes_the_key_of_the_least_recently_used():
    keys = GraphKeys()
    nodes = [keys.of(shape).node_for("whole") for shape in range(MAX_SHAPES)]
    keys.of(0)
    assert keys.of("further").node_for("whole") == nodes[1]
    assert keys.of(0).node_for("whole") == nodes[0]


def test_any_number_of_shapes_needs_a_bounded_number_of_keys():
    keys, random = GraphKeys(), Random(0)
    shapes = [random.randrange(100) for _ in range(1000)]
    assert len({keys.of(shape).node_for((0, shape)) for shape in shapes}) == MAX_SHAPES

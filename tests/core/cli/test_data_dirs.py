"""Where peers keep what they must remember."""

from dsd_core import data_dirs


def test_nodes_of_one_machine_are_several_peers() -> None:
    assert data_dirs.of_node(4100) == data_dirs.default("node-4100")
    assert data_dirs.of_node(4101) != data_dirs.of_node(4100)
    assert data_dirs.of_node(0) is None

"""Default data directories."""

from dsd_core.system import data_dirs


def test_each_node_port_has_its_own_data_directory() -> None:
    assert data_dirs.of_node(4100) == data_dirs.default("node-4100")
    assert data_dirs.of_node(4101) != data_dirs.of_node(4100)
    assert data_dirs.of_node(0) is None

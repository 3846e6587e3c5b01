import shutil
import subprocess
from contextlib import closing

import pytest

from tests.faults.nat.network import Internet
from tests.faults.nat.programs import Programs


@pytest.fixture
def internet(tmp_path):
    if missing := [tool for tool in ("ip", "nft", "sysctl", "miniupnpd") if not shutil.which(tool)]:
        pytest.skip(f"{', '.join(missing)} not found; install Debian's iproute2, nftables, procps and miniupnpd-nftables")
    try:
        internet = Internet(tmp_path)
    except subprocess.CalledProcessError:
        pytest.skip("creating network namespaces needs root")
    with closing(internet):
        yield internet


@pytest.fixture
def programs(internet, tmp_path):
    with closing(Programs(tmp_path)) as programs:
        yield programs

"""An SDK client that names no swarm takes the one of this machine's `dsd up`."""

import os

import pytest

from dsd_client import NoPeers
from dsd_core.local_state.home_files import LauncherState, Setup
from dsd_core.system import data_dirs
from dsd_launcher.home import Home
from dsd_node.directory_lock import DirectoryLock
from tests.swarm_client import swarm_client


async def test_a_client_without_arguments_uses_the_swarm_of_dsd_up_while_that_runs(two_stages, target, tmp_path, monkeypatch):
    monkeypatch.setattr(data_dirs, "default", lambda name: tmp_path / name)
    home = Home()
    home.save_setup(Setup(tuple(two_stages.addresses), str(target)))
    home.publish(LauncherState(pids={"node": os.getpid()}))
    with DirectoryLock(home.directory) as lock:
        lock.take()
        async with swarm_client(drafter="none") as client:
            assert (await client.generate("hello", max_tokens=1)).stats.prompt_tokens > 0
    with pytest.raises(NoPeers, match="no peer was named; run `dsd up` on this machine"):
        async with swarm_client():
            pass

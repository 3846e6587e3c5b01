"""`dsd up` without memory for a wake, on a full disk, and with its layers in a folder of the user's."""

import subprocess
import time

import pytest

from dsd_node.unloaded_stage import REFUSAL_SECONDS
from tests.faults.home.machines import LIGHT_INSTALL, MODEL, lan  # noqa: F401
from tests.faults.home.test_up_running import WHOLE_MODEL_GIB, ask
from tests.faults.nat.programs import wait_until

# ruff: noqa: F811

DRAFTER = "dsd-embedded-drafter:Q8_0"
FREE_MEMORY = """
import pathlib, dsd_engine.model.host_memory
dsd_engine.model.host_memory.MEMINFO = pathlib.Path(__file__).with_name("meminfo")
"""


@pytest.fixture
def disk(tmp_path):
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", folder], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


def fill(disk):
    with pytest.raises(OSError, match="No space"), (disk / "filler").open("wb", buffering=0) as file:  # noqa: PT012
        while True:
            file.write(bytes(1 << 20))


def test_bad_input_gives_one_line_and_the_node_and_the_users_files_stay(lan, disk):
    pc = lan.machine("pc", WHOLE_MODEL_GIB)
    (pc.directory / "sitecustomize.py").write_text(LIGHT_INSTALL + FREE_MEMORY)
    meminfo, own = pc.directory / "meminfo", disk / "mine" / "my-finetune" / "model.gguf"
    meminfo.write_text("MemAvailable: 4000000 kB")
    own.parent.mkdir(parents=True)
    own.write_text("mine")
    (disk / "dsd").mkdir()
    (disk / "dsd" / "spans").symlink_to(disk / "mine")
    pc.environment["HF_HOME"] = str(disk)
    up = pc.up(MODEL, "--drafter", DRAFTER)
    up.wait_for(f"^drafter: {DRAFTER} is in use")
    pids = pc.state["pids"]

    refused = pc.dsd("rm", "my-finetune")
    assert (refused.returncode, refused.stderr.count("\n"), "is your own" in refused.stderr) == (5, 1, True)
    assert "in use" in pc.dsd("rm", DRAFTER).stderr
    assert pc.dsd("up", "--drafter", "none", "--idle-unload", "0.05").returncode == 0
    wait_until(lambda: "freed" in pc.dsd("rm", DRAFTER).stdout)

    wait_until(lambda: "the layers are unloaded" in pc.dsd("logs").stdout)
    assert "in use" in pc.dsd("rm", MODEL).stderr
    meminfo.write_text("MemAvailable: 1000 kB")
    cause = "pc cannot load the layers that it had unloaded while idle: "
    assert ask(pc).startswith(f"503 {cause}")
    chat = pc.dsd("chat", "Hello")
    assert (chat.returncode, cause in chat.stderr.splitlines()[-1]) == (4, True), chat.stderr

    meminfo.write_text("MemAvailable: 4000000 kB")
    fill(disk)
    time.sleep(REFUSAL_SECONDS)
    assert ask(pc).isdecimal(), "a wake needs no disk space"
    switch = pc.dsd("use", "dsd-embedded:Q8_0")
    assert (switch.returncode, switch.stderr.count("\n"), "free disk space" in switch.stderr) == (18, 1, True), switch.stderr
    assert (ask(pc).isdecimal(), pc.state["pids"], own.read_text()) == (True, pids, "mine")

"""A command forked from the zygote behaves like one started normally."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_engine.llama_cpp.ipc.process import WORKER_MODULE
from testbed.processes import ENDS_WITH_PARENT, KILL, spawn
from tests import linux, zygote
from tests.faults.home.machines import LIGHT_INSTALL
from tests.zygote import Kind

MODULE = [sys.executable, "-m", "dsd_client"]
PROGRAM = [str(Path(sys.executable).with_name("dsd-client"))]
"""This program is not forked, since it is started by another name."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="nothing is forked elsewhere")


@pytest.mark.faults("commands")
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["--version"], 0),
        (["generate", "--no-such-option"], 2),
        (["generate", "--data-dir", "that-knows-nobody", "a prompt"], 3),
    ],
)
def test_a_forked_command_has_the_same_output_and_exit_code(arguments: list[str], code: int, tmp_path: Path) -> None:
    forked, started = (
        subprocess.run([*command, *arguments], cwd=tmp_path, capture_output=True, text=True) for command in (MODULE, PROGRAM)
    )
    assert (forked.returncode, forked.stdout, forked.stderr) == (started.returncode, started.stdout, started.stderr)
    assert forked.returncode == code


@pytest.mark.faults("commands")
def test_a_command_uses_its_own_hub_cache(tmp_path: Path) -> None:
    program = "from dsd_client import Client; from huggingface_hub import constants; print(constants.HF_HOME)"
    for home in (tmp_path / "first", tmp_path / "second"):
        printed = subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"HF_HOME": str(home)}, text=True)
        assert printed.strip() == str(home)


@pytest.mark.faults("commands")
def test_the_hub_cache_does_not_depend_on_the_test_that_starts_the_zygote(tmp_path: Path, monkeypatch) -> None:
    program = "from dsd_client import Client; from huggingface_hub import constants; print(constants.HF_HOME)"
    monkeypatch.setattr(zygote, "_zygotes", {})
    monkeypatch.setattr(zygote, "_kind_for", zygote.kind_for_pytest)
    monkeypatch.setenv("HOME", str(tmp_path))
    try:
        assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == constants.HF_HOME
    finally:
        zygote._zygotes.popitem()[1].end()


@pytest.mark.faults("commands")
def test_a_forked_command_has_its_own_directory_session_and_exit_status(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "dsd_node", "start", "--listen", "127.0.0.1:0", "--no-lan", "--json", "--data-dir", "here"]
    with spawn(command, stop=KILL, cwd=tmp_path, stdout=subprocess.PIPE, start_new_session=True) as node:
        assert node.stdout is not None
        assert b"ready" in node.stdout.readline()
        assert (tmp_path / "here").is_dir()
        assert os.getsid(node.pid) == node.pid
    assert node.returncode == -signal.SIGKILL


@pytest.mark.faults("failover")
def test_a_test_of_failover_and_its_forked_programs_overwrite_freed_memory():
    program = (
        "from dsd_client import __name__; import ctypes, sys; libc = ctypes.CDLL(None); libc.malloc.restype = ctypes.c_void_p;"
        "block = libc.malloc(1000); libc.free(ctypes.c_void_p(block)); byte = ctypes.string_at(block + 900, 1)[0];"
        "print(byte, 'torch' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == f"{linux.PERTURB_BYTE} True\n"


def command_of(*words, wrapper=(), cwd=zygote.ROOT, **variables):
    return zygote.Command(list(wrapper), list(words), str(cwd), zygote.ENVIRONMENT | variables)


def test_each_command_of_the_long_tests_gets_a_zygote_that_can_imitate_it(tmp_path):
    release, blocking, patching = (tmp_path / name for name in ("release", "blocking", "patching"))
    (release / "dsd_core").mkdir(parents=True)
    for folder, source in ((blocking, LIGHT_INSTALL), (patching, "import pathlib, dsd_engine.model.host_memory")):
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(source)
    node, up, worker = ("-m", "dsd_node"), ("-m", "dsd_launcher", "up"), ("-P", "-m", WORKER_MODULE)
    at_home = (*ENDS_WITH_PARENT, "ip", "netns", "exec", "desk")
    kinds = [
        (command_of(*node), Kind.PROGRAMS),
        (command_of(*node, cwd=release), Kind.LIBRARIES),
        (command_of(*node, HF_HOME="another"), None),
        (command_of("-s", *node), None),
        (command_of("-c", "import dsd_core.local_state.home_files"), Kind.LIBRARIES),
        (command_of("-c", "from dsd_client import Client; print(sys.modules)"), Kind.LIBRARIES),
        (command_of(*worker), Kind.WORKER),
        (command_of(*worker, PYTHONPATH=str(release)), None),
        (command_of(*worker, PYTHONPATH=str(blocking)), None),
        (command_of(*up, wrapper=at_home, PYTHONPATH=str(blocking)), Kind.HOME),
        (command_of(*up, wrapper=at_home, PYTHONPATH=str(patching)), None),
        (command_of(*up, wrapper=("taskset", "1")), None),
    ]
    assert [zygote.kind_for_long_tests(command) for command, _ in kinds] == [kind for _, kind in kinds]
    assert zygote.kind_for_pytest(command_of(*worker)) is None


def test_a_release_runs_its_own_source_with_its_own_command_line(tmp_path):
    for package in ("dsd_core", "dsd_node"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    program = "import dsd_core, psutil, sys; print(dsd_core.__file__, 'torch' in sys.modules, psutil.Process().cmdline()[1:])"
    (tmp_path / "dsd_node" / "__main__.py").write_text(program)
    printed = subprocess.check_output([sys.executable, "-m", "dsd_node", "start"], cwd=tmp_path, text=True)
    assert printed == f"{tmp_path}/dsd_core/__init__.py True ['-m', 'dsd_node', 'start']\n"


@pytest.mark.faults("commands")
@pytest.mark.parametrize("kind", [Kind.WORKER, Kind.HOME])
def test_a_light_zygote_has_no_torch_and_no_thread_that_a_fork_would_lose(kind):
    program = f"import os, sys, {', '.join(kind.value)}; print('torch' in sys.modules, len(os.listdir('/proc/self/task')))"
    assert subprocess.check_output([sys.executable, "-s", "-c", program], text=True) == "False 1\n"

"""A service gets every variable that the source or a GPU's driver reads, with absolute paths."""

import ast
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from dsd_client.__main__ import cli as client_cli
from dsd_core.cli.option_types import UserPath
from dsd_core.cli.settings import settable
from dsd_core.network.private_json import write_json
from dsd_launcher.service.variables import NAMES_OR_PATHS, PATHS, is_carried, service_variables
from dsd_node.__main__ import cli as node_cli

ROOT = Path(__file__).parents[2]
NOT_IN_A_SERVICE = ("dsd_launcher/agents/", "dsd_launcher/upgrade/", "dsd_launcher/service/")
OF_THE_SESSION = {
    *(
        "TERM",
        "NO_COLOR",
        "PYTHONIOENCODING",
        "DISPLAY",
        "WAYLAND_DISPLAY",
        "BROWSER",
        "WSL_DISTRO_NAME",
    ),  # It has no terminal.
    "SYSTEMROOT",  # Windows sets it for every process.
    "SSLKEYLOGFILE",  # A shell's debugging must not write the keys of all later connections to a file.
}
VARIABLE = re.compile(r"[A-Z][A-Z0-9_]{2,}")
"""Names with a leading underscore are left out, since DSD sets them for its own children."""


def texts_in(tree):
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def keys_read(tree):
    """Yield the expression that names each variable which `tree` looks up."""

    def is_environment(node):
        return ast.unparse(node).endswith(("environ", "environment"))

    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Attribute(owner, "get" | "pop" | "setdefault"), [key, *_]) if is_environment(owner):
                yield key
            case ast.Call(ast.Attribute(attr="getenv") | ast.Name("getenv"), [key, *_]):
                yield key
            case ast.keyword("envvar", ast.Constant() | ast.Name() as key):
                yield key
            case ast.Subscript(owner, key, ast.Load()) if is_environment(owner):
                yield key
            case ast.Compare(key, [ast.In() | ast.NotIn()], [owner]) if is_environment(owner):
                yield key


def variables_read(sources):
    """Return the variables that some modules read. For a key that is no constant, each likely text of its module counts."""
    trees = [ast.parse(source) for source in sources]
    constants = {}
    for assignment in (node for tree in trees for node in tree.body if isinstance(node, ast.Assign)):
        for name in ast.walk(assignment.targets[0]):
            if isinstance(name, ast.Name):
                constants.setdefault(name.id, set()).update(texts_in(assignment.value))
    found = set()
    for tree in trees:
        for key in keys_read(tree):
            name = ast.unparse(key).rpartition(".")[2]
            found |= {key.value} if isinstance(key, ast.Constant) else constants.get(name) or texts_in(tree)
    return set(filter(VARIABLE.fullmatch, found))


def test_the_scan_finds_each_way_to_read_a_variable():
    sources = [
        'NAME, DEFAULT = "AAA", "1"\nos.environ.get(NAME), os.getenv("BBB"), os.environ["CCC"], "DDD" in os.environ',
        'click.option(envvar="EEE"), [os.environ.get(name) for name in ("FFF", "GGG")]',
        'os.environ["WRITTEN"] = "1"',
    ]
    assert variables_read(sources) == {letter * 3 for letter in "ABCDEFG"}


@pytest.mark.faults("commands")
def test_the_service_loses_no_variable_that_the_source_reads():
    files = (path for path in ROOT.glob("dsd_*/**/*.py") if not path.relative_to(ROOT).as_posix().startswith(NOT_IN_A_SERVICE))
    sources = (path.read_text(encoding="utf-8") for path in files)
    read = variables_read(source for source in sources if re.search("environ|getenv|envvar|VARIABLE", source))
    assert {"OLLAMA_MODELS", "DSD_LLAMA_LIBRARY", "GOMP_SPINCOUNT"} <= read
    assert sorted(name for name in read - OF_THE_SESSION if not is_carried(name)) == []


@pytest.mark.parametrize("command", [node_cli.commands["start"], client_cli.commands["serve"]], ids=["node", "gateway"])
def test_every_option_that_takes_a_path_is_made_absolute(command):
    for option in settable(command).values():
        assert is_carried(option.envvar)
        if isinstance(option.type, UserPath):
            assert option.envvar in PATHS
        elif re.search("FILE|DIR", option.metavar or ""):
            assert option.envvar in NAMES_OR_PATHS


def test_the_choice_of_a_gpu_is_kept_and_other_programs_secrets_are_not():
    chosen = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL")
    chosen += ("HSA_OVERRIDE_GFX_VERSION", "GGML_VK_VISIBLE_DEVICES", "MESA_VK_DEVICE_SELECT", "DRI_PRIME", "ZE_AFFINITY_MASK")
    kept = dict.fromkeys((*chosen, "ONEAPI_DEVICE_SELECTOR", "https_proxy", "HF_TOKEN", "DSD_API_KEY"), "1")
    foreign = dict.fromkeys(("AWS_SECRET_ACCESS_KEY", "SSH_AUTH_SOCK", "NVIDIA_API_KEY", "LLAMA_CLOUD_API_KEY"), "secret")
    assert service_variables(kept | foreign) == kept


@pytest.mark.skipif(sys.platform == "win32", reason="Windows preloads no libraries")
def test_a_preloaded_library_becomes_absolute_unless_the_linker_searches_for_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    saved = service_variables({"LD_PRELOAD": "lib/a.so b.so:/usr/lib/c.so"})
    assert saved == {"LD_PRELOAD": f"{tmp_path}/lib/a.so b.so:/usr/lib/c.so"}


def test_relative_paths_become_absolute_and_other_values_stay(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("model.gguf", "0", "auto"):
        (tmp_path / name).touch()
    same = {
        "CUDA_VISIBLE_DEVICES": "0",
        "DSD_DRAFTER": "org/model",
        "DSD_DRAFT_HEAD": "auto",
        "HF_HUB_CACHE": "~/hub",
        "TMPDIR": "",
    }
    relative = {
        "HF_HOME": "missing",
        "DSD_MODEL": "model.gguf",
        "LD_LIBRARY_PATH": os.pathsep.join(["lib", "$ORIGIN", str(ROOT)]),
    }
    assert service_variables(same | relative) == same | {
        "HF_HOME": str(tmp_path / "missing"),
        "DSD_MODEL": str(tmp_path / "model.gguf"),
        "LD_LIBRARY_PATH": os.pathsep.join([str(tmp_path / "lib"), "$ORIGIN", str(ROOT)]),
    }


@pytest.mark.faults("commands")
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("command", [("up", "--service"), ("service", "node")], ids=["dsd up", "node"])
def test_the_variables_apply_before_the_dynamic_linker_and_the_hubs_library_read_them(command, tmp_path):
    saved = {"HF_HOME": str(tmp_path / "models"), "LD_LIBRARY_PATH": str(tmp_path / "lib")}
    write_json(tmp_path / "home/service-environment.json", saved)
    for damaged in ("options.json", "setup.json"):  # The start then ends before it listens.
        write_json(tmp_path / "home" / damaged, {"version": 99})
    script = """
import json
from dsd_launcher.__main__ import main
try: main()
finally:
    from huggingface_hub import constants
    at_start = dict(each.partition("=")[::2] for each in open("/proc/self/environ").read().split("\\0"))
    print(json.dumps({"HF_HOME": constants.HF_HOME, "LD_LIBRARY_PATH": at_start.get("LD_LIBRARY_PATH")}))
"""
    words = [sys.executable, "-c", script, *command, f"--data-dir={tmp_path / 'home'}"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert json.loads(done.stdout.splitlines()[-1]) == saved, done.stderr

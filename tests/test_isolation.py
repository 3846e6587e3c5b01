import json
import os
import subprocess
import sys
from pathlib import Path

from huggingface_hub import constants

from tests.faults.builds import BUILDS, BUILDS_VARIABLE

ROOT = Path(__file__).parents[1]


def test_the_tests_have_a_home_and_a_model_cache_of_their_own():
    assert Path.home() == BUILDS / "home"
    assert Path(constants.HF_HOME).is_relative_to(Path.home())
    assert Path(constants.HF_HUB_CACHE).is_relative_to(Path.home())


def test_the_users_settings_reach_no_test_but_the_tests_own_switches_do(tmp_path):
    settings = {"HF_HOME": "/data", "HF_TOKEN": "secret", "DSD_MODEL": "mine", "OLLAMA_MODELS": "/o", "XDG_CONFIG_HOME": "/c"}
    settings |= {"XDG_STATE_HOME": "/s", "APPDATA": "/a", "LOCALAPPDATA": "/l"}
    switches = {"DSD_TEST_SIZE": "night", "DSD_LLAMA_LIBRARY": "/libllama.so", "HF_ENDPOINT": "https://hub.example"}
    program = "import json, os, tests.isolation; print(json.dumps(dict(os.environ)))"
    users = {"HOME": str(tmp_path), "PATH": os.defpath} | settings | switches

    printed = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=users)

    seen = json.loads(printed)
    assert not settings.keys() & seen.keys()
    assert switches.items() <= seen.items()
    assert seen[BUILDS_VARIABLE] == str(tmp_path / ".cache/dsd-tests")
    assert seen["HOME"] == str(tmp_path / ".cache/dsd-tests/home")

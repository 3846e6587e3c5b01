"""Printed commands in a real PowerShell, which Wine lacks."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from dsd_core.system.shell import Shell, command_line

WORDS = [r"C:\Users\Zoë 测试\a (1).gguf", "[::1]:4100", "dsd[gguf]>=1,<2", "a&b|c;d", "$HOME `it's` ’", "@a", "-a.b", "--a=b.c"]


def test_powershell_passes_every_word_unchanged(tmp_path):
    pwsh = shutil.which("pwsh") or pytest.skip("pwsh is not installed")
    python, script = tmp_path / "my python", tmp_path / "pasted.ps1"
    python.symlink_to(sys.executable)
    echo = "import json, sys; print(json.dumps(sys.argv[1:]))"
    script.write_text(command_line([python, "-c", echo, *WORDS], Shell.POWERSHELL), "utf-8")
    environment = os.environ | {"HOME": str(tmp_path), "POWERSHELL_TELEMETRY_OPTOUT": "1", "POWERSHELL_UPDATECHECK": "Off"}
    done = subprocess.run([pwsh, "-NoProfile", "-File", script], env=environment, capture_output=True, timeout=120)
    assert json.loads(done.stdout or "null") == WORDS, done.stderr

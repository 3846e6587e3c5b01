"""An Arm64 Python with DSD's light install, which runs under qemu-user. It is set up once, from conda-forge and wheels."""

import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.faults.builds import built_once

ROOT = Path(__file__).parents[3]
QEMU = "qemu-aarch64"
PROCESSOR = "cortex-a72"
"""The processor of a Raspberry Pi 4. It has only the instructions that every Arm64 processor has."""
PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
"""This process's version, so that it can write the bytecode. Emulated, that would take minutes."""
GLIBC_MINOR = 34
CONDA_PACKAGES = (PYTHON.replace("python", "python="), f"sysroot_linux-aarch64=2.{GLIBC_MINOR}", "libgomp", "libstdcxx")


def arm_python() -> Path:
    """Return a script that runs the Arm interpreter. DSD itself must come from PYTHONPATH."""
    for tool in (QEMU, "micromamba"):
        if shutil.which(tool) is None:
            pytest.skip(f"{tool} is not installed")
    recipe = CONDA_PACKAGES, PROCESSOR, _requirements(), (ROOT / "constraints.txt").read_text("utf-8")
    return built_once("arm-python", recipe, _set_up) / "bin" / "python"


def _requirements() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    listed = [*project["dependencies"], *project["optional-dependencies"]["gguf"]]
    return [each for each in listed if Requirement(each).name not in ("torch", "transformers")]


def _set_up(venv: Path) -> None:
    base = venv / "base"
    site = venv / "lib" / PYTHON / "site-packages"
    conda = ["micromamba", "create", "--quiet", "--yes", "--no-pyc", "--platform", "linux-aarch64", "--channel", "conda-forge"]
    subprocess.run([*conda, "--prefix", base, *CONDA_PACKAGES], check=True)
    unused = "/(tests?|site-packages)/"  # Python's own tests have deliberate syntax errors.
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-x", unused, base / "lib" / PYTHON], check=True)

    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, GLIBC_MINOR + 1))]
    platforms = [f"--platform={tag}_aarch64" for tag in tags]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--only-binary=:all:", "--constraint", ROOT / "constraints.txt"]
    subprocess.run([*pip, *platforms, "--target", site, *_requirements()], check=True)

    # Python takes `sys.executable` from its first argument, so the workers that DSD starts come through this script too.
    script = venv / "bin" / "python"
    sysroot = base / "aarch64-conda-linux-gnu" / "sysroot"
    command = [QEMU, "-cpu", PROCESSOR, "-L", str(sysroot), "-0", str(script), str(base / "bin" / PYTHON)]
    script.parent.mkdir()
    script.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    script.chmod(0o755)
    (venv / "pyvenv.cfg").write_text(f"home = {base / 'bin'}\ninclude-system-site-packages = false\n")

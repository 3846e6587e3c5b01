"""The commands that add a package to the Python environment in which DSD runs, for use in error messages.

A bare `pip install` may belong to another environment, and one that uv made has no pip at all.
"""

import sys
from importlib.util import find_spec

from dsd_core.system.shell import command_line

TORCH_REQUIREMENTS = ("torch>=2.6,<3", "transformers>=5.15,<6")
"""The packages of the PyTorch backend, as pyproject.toml requires them."""


def install_command(*requirements: str) -> str:
    """Return the command line that installs `requirements` into this environment."""
    if _has_pip():
        words = [sys.executable, "-m", "pip", "install", *requirements]
    else:
        words = ["uv", "pip", "install", "--python", sys.executable, *requirements]
    return command_line(words)


def torch_install_command() -> str:
    """Return the command line that adds the PyTorch backend. uv can choose the build for this machine's GPU or CPU."""
    options = () if _has_pip() else ("--torch-backend", "auto")
    return install_command(*options, *TORCH_REQUIREMENTS)


def _has_pip() -> bool:
    return find_spec("pip") is not None

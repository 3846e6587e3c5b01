"""Says which Python a benchmark runs on. A round is mostly the interpreter's time, so its build shows in every figure."""

import platform
import sys
import sysconfig

SYSTEM_PREFIX = "/usr"
"""Linux distributions optimise their Python, but Debian's does not say so in its configuration."""


def describe_python() -> str:
    """Return one line with this Python's version and build, and what to do if it is slower than the installer's."""
    name = f"{platform.python_implementation()} {platform.python_version()}"
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return f"{name}, built with profile-guided optimisation"
    if sys.base_prefix == SYSTEM_PREFIX:
        return f"{name}, the distribution's optimised build"
    return f"{name}, NOT known to be optimised as the installer's is; make .venv anew with PYTHON set to uv's or the system's"

"""`python -P enter.py NAMESPACE MODULE ...` runs a module of any release in a network namespace.

Unlike `ip netns exec`, this command line lets tests/zygote.py skip the import of torch.
"""

import ctypes
import os
import runpy
import sys

CLONE_NEWNET = 0x40000000

if __name__ == "__main__":
    namespace, module = sys.argv[1:3]
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            sys.exit(f"cannot enter {namespace}: {os.strerror(ctypes.get_errno())}")
    os.environ.pop("DSD_NO_PORT_MAPPING", None)  # Only here, where the only routers are those of the test.
    del sys.argv[1:3]
    runpy.run_module(module, run_name="__main__", alter_sys=True)

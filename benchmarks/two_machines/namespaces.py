"""Two hosts on one cable, as network namespaces, for benchmarks of `dsd up`. They need Linux, root and iproute2."""

import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def two_machines() -> Iterator[list[str]]:
    """Yield two namespaces that share one cable, and have no route to this machine's network."""
    names = [f"dsd-{secrets.token_hex(4)}" for _ in range(2)]
    with ExitStack() as cleanup:
        for name in names:
            _ip(f"netns add {name}")
            cleanup.callback(_ip, f"netns delete {name}")
        _ip(f"-n {names[0]} link add lan type veth peer name lan netns {names[1]}")
        for number, name in enumerate(names, 2):
            for command in (f"address add 192.168.1.{number}/24 dev lan", "link set lan up", "link set lo up"):
                _ip(f"-n {name} {command}")
        yield names


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)

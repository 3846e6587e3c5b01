"""`python -m dsd_node.commands.model_check [--device DEVICE] [NAME]` exits with the error of one that is unusable, or with 0.

`dsd up` runs it before it saves them. In a process of its own, the backends' memory is freed afterwards.
"""

import click

from dsd_core.cli import command
from dsd_engine.loader.capabilities import require_device
from dsd_engine.loader.find import find_model


@click.command()
@click.option("--device")
@click.argument("name", required=False)
def check(name: str | None, device: str | None) -> None:
    if name:
        find_model(name)
    if device:
        require_device(device)


if __name__ == "__main__":
    command.main(check, "dsd-node")

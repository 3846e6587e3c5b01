"""`python -m dsd_node.commands.model_check NAME` exits with the error of a model that cannot be opened, and else with 0.

`dsd up` runs it before it hands out a new swarm's code. In a process of its own, the backends' memory is freed afterwards.
"""

import click

from dsd_core.backends.find import find_model
from dsd_core.cli import command


@click.command()
@click.argument("name")
def check(name: str) -> None:
    find_model(name)


if __name__ == "__main__":
    command.main(check, "dsd-node")

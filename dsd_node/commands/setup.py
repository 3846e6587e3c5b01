"""`dsd-node setup`: install the llama.cpp build for this machine's GPU or CPU."""

import click

from dsd_core.cli.log_options import with_log_options

MIRROR_HELP = "A mirror that answers URL/TAG like GitHub's release API. [default: GitHub]"


@click.command()
@click.option(
    "--backend",
    type=click.Choice(["auto", "cuda", "rocm", "vulkan", "metal", "cpu"]),
    help="The build to use; cpu removes the GPU build. [default: the last choice, or else auto]",
)
@click.option("--no-wheel", is_flag=True, help="Use the build even if the bundled one is faster. The newest models need it.")
@click.option("-y", "--yes", is_flag=True, help="Download without asking. Without a terminal, only large builds need this.")
@click.option("--dry-run", is_flag=True, help="Show what would be downloaded, and change nothing.")
@click.option("--releases", metavar="URL", help=MIRROR_HELP)
@with_log_options
def setup(backend: str | None, yes: bool, dry_run: bool, releases: str | None, no_wheel: bool = False) -> None:
    """Install the llama.cpp build for this machine's GPU or CPU.

    It is checked against its published SHA-256, and used only if it passes a self-test and is at most a tenth slower than the
    bundled one, which stays, and takes over if it fails. Run this again after upgrading DSD or changing the GPU.
    """
    from dsd_node.llama_setup.install import SetupRun

    SetupRun(backend, releases, yes=yes, dry_run=dry_run, no_wheel=no_wheel).run()

"""Run a node whose layers sleep instead of computing. Its service, sockets, codec and sessions are real.

    python -m testbed.emulation.sleeping_node start --layers 0:2 --frame-ms 5 --node-ms 0.25
"""

from pathlib import Path

import click


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def cli() -> None:
    """Run emulated nodes for benchmarks."""


@cli.command()
@click.option("--model", metavar="DIR", help="Model that sets the tokenizer and layer count. [default: the embedded target]")
@click.option("--layers", metavar="A:B")
@click.option("--listen", metavar="HOST:PORT", default="127.0.0.1:0", show_default=True)
@click.option("--announce", metavar="HOST:PORT")
@click.option("--data-dir", type=click.Path(path_type=Path))
@click.option("--dtype", default="auto", hidden=True)
@click.option("--json", "as_json", is_flag=True)
@click.option("--frame-ms", type=float, default=5.0, show_default=True, help="Fixed time per frame (tau0).")
@click.option("--node-ms", type=float, default=0.25, show_default=True, help="Additional time per row (tau1).")
@click.option("--text-seed", type=int, default=1, show_default=True, help="Seed of the generated text.")
def start(
    model: str | None,
    layers: str | None,
    listen: str,
    announce: str | None,
    data_dir: Path | None,
    dtype: str,
    as_json: bool,
    frame_ms: float,
    node_ms: float,
    text_seed: int,
) -> None:
    """Serve a span that takes FRAME_MS + NODE_MS * n milliseconds for a frame of n rows."""
    from dsd_core.address import Address
    from dsd_core.cli import command, logs
    from dsd_engine.weights import toy_model
    from dsd_node.commands.start import serve
    from dsd_node.node_config import NodeConfig
    from dsd_node.placement.serving_plan import ServingPlan
    from testbed.emulation.sleeping_model import SleepingModel
    from testbed.emulation.sleeping_span import SleepingSpan, StageTime

    def load(plan: ServingPlan, layers: range) -> SleepingSpan:
        text = SleepingModel(text_seed, plan.source.shape.vocab_size)
        return SleepingSpan(plan.source, layers, text, StageTime(frame_ms / 1e3, node_ms / 1e3))

    logs.configure()
    config = NodeConfig(
        model=model or str(toy_model.TARGET),
        layers=layers,
        listen=Address.parse(listen),
        announce=Address.parse(announce) if announce else None,
        dtype=dtype,
        json=as_json,
        data_dir=data_dir,
    )
    command.run(serve(config, load))


if __name__ == "__main__":
    from dsd_core.cli import command

    command.main(cli, "sleeping_node", terminated=0)

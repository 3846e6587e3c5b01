"""The `dsd-client` command: its subcommands, its terminal and its benchmark.

Start at `commands/`, to which `dsd_client/__main__.py` passes the parsed arguments. `terminal/` reads lines and draws
answers. `bench/` compares decoding modes, and `emulation/` runs the local swarms of the demo and the benchmark.
"""

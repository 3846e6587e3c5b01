"""The `dsd-client` command: its subcommands, its terminal and its benchmark.

Start at `dsd_client/__main__.py`, which parses the arguments, and then read `commands/`. `terminal/` reads lines and draws
answers. `bench/` compares decoding modes, and `emulation/` runs the local swarms of the demo and the benchmark.
"""

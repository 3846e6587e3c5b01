"""The subcommands of `dsd-node`."""

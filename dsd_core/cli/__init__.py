"""Command-line support that both programs share: options, settings files, logging and exit codes."""

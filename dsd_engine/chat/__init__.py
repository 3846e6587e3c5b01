"""A model's chat template, output formats and default sampling, as read from its files. `dsd-node plan` reports them."""

"""A model's chat template, output formats and default sampling, as read from its files.

Start at `template.py`, which applies a chat template. `sandbox.py` renders one without transformers. `tool_formats.py` and
`reasoning_formats.py` detect how a family writes tool calls and reasoning. `generation_settings.py` has the default sampling
parameters. `dsd_client/chat/` builds requests on all this.
"""

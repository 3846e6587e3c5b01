"""Lists a command's options under headings in `--help`."""

from typing import Any

import click

MIN_GROUPED_OPTIONS = 12
"""A shorter list is easier to read without headings."""

GROUPS = {
    "Swarm": "--join --private --name --hours --serve-on-battery --traffic-limit --fresh --data-dir --timeout",
    "Model": (
        "--model --chat-template --yarn --layers --role --draft-head --recommend-drafter --share-weights --upload-limit "
        "--auto-switch --follow"
    ),
    "Emulated swarm": "--delay --nodes",
    "Plug-ins": "--rule --importance --own-drafter",
    "Images": "--mmproj --image-max-tokens",
    "Hardware": (
        "--device --dtype --deterministic --memory --context-length --sessions --kv-cache-type "
        "--swa-full --idle-unload --prefix-cache-disk"
    ),
    "Mixtures of experts": "--cpu-moe --expert-cache --expert-cache-cpu-share",
    "HTTP server": (
        "--host --port --api-key --api-keys --status-page --alias --embedding-model --cors-origin --concurrency --queue"
    ),
    "Sampling": (
        "--max-new-tokens --stop --temperature --top-p --top-k --min-p --repetition-penalty --frequency-penalty "
        "--presence-penalty --logit-bias --seed"
    ),
    "Speculative decoding": "--drafter --speculation --schedule --lookahead --candidates --head-drafts --memory-of-answers",
    "Relaxed acceptance (lossy)": "--acceptance --tolerance --drift-budget --latency-factor",
    "Network": "--listen --announce --no-lan --no-port-mapping --activations --relay --relay-bandwidth --relay-port",
    "Failover": "--lanes --standby",
    "Trust and privacy": "--trust --audit --peer-share --keep --no-keep --insecure-loopback",
    "Logs and metrics": "--verbose --quiet --log-format --metrics",
}
"""The flags under each heading, in the order shown. A command's other options come first, under "Options"."""


class GroupedCommand(click.Command):
    """A command whose help lists its options by `GROUPS`. The flags in `common` come first instead, with its own options."""

    def __init__(self, *args: Any, common: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._common = common.split()

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        options = (param for param in self.get_params(ctx) if isinstance(param, click.Option))
        rows = {param: row for param in options if (row := param.get_help_record(ctx))}
        sections: dict[str, list[tuple[str, str]]] = {}
        by_flag = {flag: param for param in rows for flag in param.opts}
        is_long = len(rows) >= MIN_GROUPED_OPTIONS
        first = [rows.pop(by_flag.pop(flag)) for flag in self._common]
        if is_long:
            for heading, flags in GROUPS.items():
                sections[heading] = [rows.pop(by_flag[flag]) for flag in flags.split() if flag in by_flag]
        for heading, listed in {"Common options" if first else "Options": [*first, *rows.values()], **sections}.items():
            if listed:
                with formatter.section(heading):
                    formatter.write_dl(listed)

"""The options of `dsd up`. One that `up` does not name is saved, and goes to the node if that has the same flag."""

from click import Option

UP_OPTIONS = (
    Option(["--model", "named_model"], hidden=True),  # Errors of the node and the gateway advise --model.
    Option(["--join"], multiple=True, metavar="CODE[@HOST]|TOKEN", help="The swarm to join. On a LAN its code is enough."),
    Option(["--new"], is_flag=True, help="Leave the saved swarm, and create one with a new code."),
    Option(["--memory"], metavar="GIB", help="Memory for weights and KV cache, such as 8 or 8GB. [default: the free memory]"),
    Option(["--device"], metavar="DEVICE", help="Device to compute on: cpu, cuda:1, all, ... [default: auto]"),
    Option(["--context-length"], metavar="TOKENS", help="Session length to leave KV cache for. [default: 32768 if it fits]"),
    Option(["--drafter"], metavar="MODEL|none", help="Draft model for speculation. [default: auto, a small one of its family]"),
    Option(["--acceptance"], metavar="RULE", help="adaptive or late accept near misses in prose: lossy. [default: exact]"),
    Option(["--idle-unload"], metavar="MINUTES", help="Free the model's memory after this long without a request."),
    Option(["--auto-switch"], metavar="on|off", help="Switch to a stored model that a request names. [default: on]"),
    Option(["--hours"], metavar="FROM-TO", help="Lend this machine only at these local times, such as 22-7."),
    Option(["--prefix-cache-disk"], metavar="GIB", help="Disk space for cached prompts; 0 for none. [default: 20]"),
    Option(["--name"], metavar="TEXT", help="This machine's name in the swarm. [default: the host name]"),
    Option(["--upload-limit"], metavar="MBITS", help="Cap on the weights sent to other machines, in Mbit/s."),
    Option(["--listen"], metavar="HOST:PORT", help="Address of the node. [default: all, on port 4100 or the next free one]"),
    Option(["--announce"], metavar="HOST:PORT", help="Public address of the node, if the router forwards a port to it."),
    Option(["--trust"], metavar="NAMES", help="Send prompts only to these: the founder, invited people or peer ids, as A,B."),
    Option(["--host"], metavar="HOST", help="Address of the page and API; others need --api-key. [default: localhost]"),
    Option(["--port"], metavar="PORT", help="Port of the page and API. [default: 4180, or the next free one]"),
    Option(["--api-key"], metavar="KEY", help="Key that the page and API require. [default: $DSD_API_KEY]"),
    Option(["--no-browser"], is_flag=True, help="Do not open the page."),
    Option(["--service", "is_service"], is_flag=True, hidden=True),
    Option(["-v", "--verbose"], is_flag=True, help="Also print the logs of the node and the gateway."),
)
COMMON_UP_FLAGS = "--join --memory --context-length --name --announce --no-browser --new"
UP_FLAGS = frozenset({"--data-dir", *(option.opts[-1] for option in UP_OPTIONS)})

"""Asks the gateway for its model, and replaces this process with the agent."""

import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import NoReturn
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import ProxyHandler, Request, build_opener

import click

from dsd_client.__main__ import cli as client_cli
from dsd_client.gateway.auth.keys import read_keys
from dsd_core.cli.command import users_environment
from dsd_core.errors import DsdError, ErrorText, ModelNotFound, NoPeers, Refused, UsageError
from dsd_launcher.agents.settings import AGENTS, Endpoint
from dsd_launcher.home import Home
from dsd_launcher.output import printable
from dsd_launcher.saved_setup import chosen

ANSWER_SECONDS = 60
NO_KEY = "none"
"""An agent's key for a gateway that needs none. With an empty one, it would ask its user to log in."""


def launch(home: Home, name: str, arguments: Sequence[str], url: str | None, model: str | None) -> NoReturn:
    """Run the agent `name` on the gateway at `url`, or on that of `dsd up`. Raises DsdError if it cannot start."""
    agent = AGENTS[name]
    if (program := shutil.which(name)) is None:
        raise UsageError(f"{name} is not installed, or not on the PATH", f"run: npm install -g {agent.npm_package}")
    is_swarms_model = url is None and model is None
    if url is None:
        url, key = _own_gateway(home)
    elif re.fullmatch(r"https?://[^\s@?#]+", url):
        url, key = url.rstrip("/").removesuffix("/v1"), os.environ.get("DSD_API_KEY", "").strip()
    else:
        raise UsageError("--url is not a gateway's address", "write it as http://HOST:PORT, and its key in DSD_API_KEY")
    endpoint = _ask_gateway(url, key or NO_KEY, model)
    if endpoint.context_length < agent.min_context:
        problem = f"a context of {endpoint.context_length:,} tokens is too short for {name}, which needs {agent.min_context:,}"
        advice = _advice(home if is_swarms_model else None, endpoint, agent.min_context)
        click.echo(f"warning: {problem}; {printable(advice)}", err=True)
    arguments, environment = agent.settings(endpoint, home.directory, arguments)
    _become([program, *arguments], {**users_environment(), **environment})


def _advice(home: Home | None, endpoint: Endpoint, tokens: int) -> str:
    """Say how to get a context of `tokens`. Without a `home`, the machines that serve the model are unknown."""
    if endpoint.max_positions < tokens:
        lengthen = f"`dsd use MODEL --yarn {math.ceil(tokens / endpoint.max_positions)}` (times its present --yarn, if any)"
        return f"the model's limit is {endpoint.max_positions:,}, so lengthen it with {lengthen}, or choose another"
    from dsd_launcher.context_advice import advise_context  # The planner would delay every agent's start.

    return advise_context(home, tokens)


def _own_gateway(home: Home) -> tuple[str, str]:
    """Return the address and the key of the gateway of `dsd up`. Without API keys, the owner's key selects the caches."""
    setup, url = home.require_setup(), home.read_state().url
    if not home.is_running() or url is None:
        raise NoPeers("`dsd up` is not running on this machine", "start it", "name a gateway with --url")
    key, file = chosen(setup, client_cli, "api-key"), chosen(setup, client_cli, "api-keys")
    return url.rstrip("/"), key or (read_keys(Path(file).expanduser())[0] if file else home.owner_key())


def _ask_gateway(url: str, key: str, model: str | None) -> Endpoint:
    try:
        request = Request(f"{url}/v1/models/{quote(model)}" if model else f"{url}/v1/models")
        request.add_unredirected_header("Authorization", f"Bearer {key}")
        with build_opener(ProxyHandler({})).open(request, timeout=ANSWER_SECONDS) as response:
            listed = json.load(response)
        for entry in [listed] if model else listed["data"]:
            kinds = entry.get("architecture", {})
            is_for_agent = kinds.get("output_modalities") != ["embeddings"] and (model or not entry.get("is_second"))
            if is_for_agent and (context := int(entry["context_length"])):
                takes_images = "image" in kinds.get("input_modalities", ())
                max_positions = entry.get("meta", {}).get("n_ctx_train", context)
                reasoning = str(entry.get("default_reasoning", "")) or None
                return Endpoint(url, key, entry["id"], context, takes_images, max_positions, reasoning)
    except HTTPError as error:
        raise _refusal(url, error) from None
    except (OSError, HTTPException, ValueError, LookupError, TypeError):
        raise NoPeers(f"no gateway of DSD answers at {url}", "check the address, and `dsd status` on its machine") from None
    raise NoPeers("the swarm serves no such chat model yet", "`dsd status` says what it waits for")


def _refusal(url: str, response: HTTPError) -> DsdError:
    message: str = ErrorText(f"{url} answers with status {response.code}", "check the address")
    with response, suppress(OSError, ValueError, LookupError, TypeError):
        message = printable(json.load(response)["error"]["message"])
    if response.code == 401:
        return Refused(f"the gateway at {url} needs another key", "set DSD_API_KEY")
    return ModelNotFound(message) if response.code == 404 else NoPeers(message)


def _become(command: list[str], environment: Mapping[str, str]) -> NoReturn:
    """Hand the terminal, the signals and the exit code to `command`."""
    try:
        if sys.platform == "win32":  # Its exec would return to the shell at once.
            signal.signal(signal.SIGINT, lambda number, frame: None)
            sys.exit(subprocess.call(command, env=environment))
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the agent's tools would inherit that.
        os.execve(command[0], command, environment)
    except OSError as error:
        raise UsageError(f"{command[0]} cannot be started ({error.strerror})", "install it again") from None

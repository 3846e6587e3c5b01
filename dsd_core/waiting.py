"""The conditions that `--wait` waits for, and the retry loop that both programs use."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from enum import StrEnum
from typing import TypeVar

from dsd_core.errors import DsdError, ModelUnavailable, NoPeers, NotCovered, PeerLost, Refused, TimedOut
from dsd_core.network.links.local_host import AddressNotLocal

Result = TypeVar("Result")

FIRST_PAUSE_SECONDS = 0.5
MAX_PAUSE_SECONDS = 10.0
"""The pause doubles up to this. It is also how long the end of an outage can go unnoticed."""


class Reason(StrEnum):
    """Why a node or gateway is of no use yet, or of less. The values appear in JSON events and peer records."""

    ADDRESS = "address"
    PEERS = "peers"
    HUB = "hub"
    LAYERS = "layers"
    LOADING = "loading"
    OTHER_MODEL = "other_model"
    CANNOT_FOLLOW = "cannot_follow"
    NOT_FOLLOWING = "not_following"
    UPGRADE = "upgrade"
    COPIED_KEY = "copied_key"
    STALE_TOKEN = "stale_token"
    RESTORED = "restored"
    ANNOUNCE = "announce"
    FIREWALL = "firewall"
    LOCAL_NETWORK = "local_network"
    GPU_MEMORY = "gpu_memory"
    HOURS = "hours"
    PAUSED = "paused"
    BATTERY = "battery"
    TRAFFIC = "traffic"


_PROBLEMS: dict[str, str] = {
    Reason.HUB: "it cannot reach the model hub, and keeps trying",
    Reason.OTHER_MODEL: "its peers serve another model or quantisation; start all nodes with the same --model",
    Reason.CANNOT_FOLLOW: "it cannot hold or download the host's model; `dsd status` there says why",
    Reason.NOT_FOLLOWING: "it keeps an earlier model than the host's; `dsd status` there says how to follow",
    Reason.COPIED_KEY: "two nodes use this key; give each a --data-dir of its own",
    Reason.STALE_TOKEN: "its join token is out of date, so it is alone; restart it with a new one",
    Reason.RESTORED: "it was restored, and admits nobody yet; start another member, or run `dsd admit` there",
    Reason.ANNOUNCE: "its --announce address may no longer lead to it; run `dsd doctor` there",
    Reason.FIREWALL: "it cannot connect to a machine on its LAN, whose firewall may block DSD's port",
    Reason.LOCAL_NETWORK: (
        "macOS denies it the local network; allow it in System Settings > Privacy & Security > Local Network. If that does "
        "not help a service, start DSD in Terminal, or from macOS 15.5 on open the LAN to all programs: run `sudo defaults "
        "write com.apple.network.local-network AllowedWiFiLocalNetworkAddresses -array 10.0.0.0/8 172.16.0.0/12 "
        "192.168.0.0/16 224.0.0.0/4`, repeat it with Ethernet for WiFi, and restart the Mac"
    ),
    Reason.GPU_MEMORY: "another program has its GPU's memory; once that is free, it reloads by itself when idle",
    Reason.HOURS: "its hours have ended for now",
    Reason.PAUSED: "its owner has paused it",
    Reason.BATTERY: "it is on battery",
    Reason.TRAFFIC: "it has reached its traffic limit for this month",
}


def describe_problem(code: str) -> str:
    """Return the text for the problem code of a peer record, or "" for an unknown code."""
    return _PROBLEMS.get(code, "")


def reason_to_wait(error: DsdError) -> Reason | None:
    """Return what to wait for after `error`, or None if only the user can fix it."""
    match error:
        case AddressNotLocal():
            return Reason.ADDRESS
        case ModelUnavailable():
            return Reason.HUB
        case NotCovered():
            return Reason.LAYERS
        case Refused(is_loading=True):
            return Reason.LOADING
        case NoPeers() | PeerLost() | TimedOut() | Refused(is_relay=True):
            return Reason.PEERS
        case _:
            return None


def backoff(longest: float = MAX_PAUSE_SECONDS) -> Iterator[float]:
    """Yield the pauses between attempts, in seconds, without end."""
    pause = FIRST_PAUSE_SECONDS
    while True:
        yield pause
        pause = min(2 * pause, longest)


async def retry(
    attempt: Callable[[], Awaitable[Result]],
    on_wait: Callable[[Reason, str], None],
    errors: tuple[type[DsdError], ...] = (DsdError,),
) -> Result:
    """Repeat `attempt` with backoff after `errors`, and pass each cause to `on_wait`. A permanent error is raised."""
    pauses = backoff()
    while True:
        try:
            return await attempt()
        except errors as error:
            reason = reason_to_wait(error)
            if reason is None:
                raise
            on_wait(reason, " ".join(str(error).split()))
        await asyncio.sleep(next(pauses))

"""`dsd pair`: the link and the QR code with which a phone opens this machine's page, and the key that they carry."""

import json
import re
import secrets
import sys
import time
from contextlib import suppress
from urllib.parse import urlsplit

import segno

from dsd_client.gateway.controls.machine import Pairing, PairingLink
from dsd_core.errors import AddressInUse, UsageError
from dsd_core.network import private_file
from dsd_core.network.links.interfaces import hosts_for_devices
from dsd_core.network.private_json import write_json
from dsd_launcher.home import Home
from dsd_launcher.output import show
from dsd_launcher.ports import free_port, is_taken

VERSION = 1
FIRST_PORT = 4280
KEY_BYTES = 18
"""144 bits. With them, a link still fits a QR code of 33 by 33 modules."""
KEY = re.compile(r"[A-Za-z0-9_-]{16,}")
MAX_LINKS = 3
QUIET_ZONE = 2
"""The light modules around a code. The standard asks for 4, but phones need fewer, and a terminal has only 24 lines."""
WAIT_SECONDS = 15.0
POLL_SECONDS = 0.1
BLOCKS = {(False, False): " ", (True, False): "▀", (False, True): "▄", (True, True): "█"}
"""The character for two modules, one above the other."""
BLACK_ON_WHITE, RESET = "\x1b[30;107m", "\x1b[0m"


def read_pairing(home: Home) -> Pairing | None:
    """Return the saved pairing, or None if no device is paired. Raises UsageError if its file is damaged."""
    if (content := private_file.read(home.pairing_file)) is None:
        return None
    with suppress(ValueError, RecursionError):
        match json.loads(content):
            case {"version": 1, "key": str(key), "port": int(port)} if 0 < port < 65536 and KEY.fullmatch(key):
                return Pairing(key, port)
    raise UsageError(f"{home.pairing_file} is damaged or from a later release", "run `dsd pair --forget`, and pair again")


def pairing_link(home: Home) -> PairingLink:
    """Let devices pair, unless they already can, and return how. Raises DsdError."""
    hosts = [host for host in hosts_for_devices() if ":" not in host][:MAX_LINKS]
    if not hosts:
        raise UsageError("this machine is on no network that a phone could reach", "connect it, and try again")
    if (pairing := read_pairing(home)) is None:
        pairing = Pairing(secrets.token_urlsafe(KEY_BYTES), free_port(FIRST_PORT))
        write_json(home.pairing_file, {"version": VERSION, "key": pairing.key, "port": pairing.port})
    # Browsers never send a fragment, so the key is in no log.
    link, *others = (f"http://{host}:{pairing.port}/#key={pairing.key}" for host in hosts)
    modules = segno.make_qr(link).matrix_iter(border=QUIET_ZONE)
    return {"link": link, "other_links": others, "qr_code": ["".join(str(int(bool(dark))) for dark in row) for row in modules]}


def open_pairing(home: Home) -> PairingLink:
    """Return the link once this machine's gateway listens at it, since its key must reach no other program. Raises DsdError."""
    offered = pairing_link(home)
    port = urlsplit(offered["link"]).port
    if _until_gateway_has(home, port):
        return offered
    cause = f"another program uses port {port}" if port and is_taken(port) else f"the gateway does not open port {port}"
    raise AddressInUse(f"{cause}, which is saved for paired devices", "lock them out (`dsd pair --forget`), and pair again")


def forget_pairing(home: Home) -> None:
    home.pairing_file.unlink(missing_ok=True)


def pair(home: Home) -> None:
    """Print the QR code and the link once the gateway answers at it. They hold the key, so they bypass the log."""
    if not home.is_running():
        raise UsageError("this machine serves nothing now", "start it with `dsd up`")
    offered = open_pairing(home)
    with suppress(UnicodeEncodeError):  # The output is a file in a legacy code page.
        show(draw(offered["qr_code"], in_colour=sys.stdout.isatty()))
    show(f"\nScan this with a phone on the same network, or open:\n\n    {offered['link']}\n")
    if offered["other_links"]:
        show("From this machine's other networks:\n\n" + "".join(f"    {link}\n" for link in offered["other_links"]))
    show(f"If the page does not open, allow TCP port {urlsplit(offered['link']).port} in this machine's firewall.")
    show("Anyone who has the link can use the swarm. `dsd pair --forget` locks all paired devices out.")


def unpair(home: Home) -> None:
    was_paired = home.pairing_file.exists()
    forget_pairing(home)
    _until_gateway_has(home, None)
    show("the paired devices are locked out" if was_paired else "no device is paired")


def draw(qr_code: list[str], *, in_colour: bool) -> str:
    """Return a QR code as text, two rows to a line. Its colours are fixed, since a dark theme would invert it."""
    rows = [[module == "1" for module in row] for row in qr_code]
    rows += [[False] * len(rows[0])] * (len(rows) % 2)
    lines = ("".join(map(BLOCKS.__getitem__, zip(*rows[top : top + 2], strict=True))) for top in range(0, len(rows), 2))
    return "\n".join(f"{BLACK_ON_WHITE}{line}{RESET}" if in_colour else line for line in lines)


def _until_gateway_has(home: Home, port: int | None) -> bool:
    deadline = time.monotonic() + WAIT_SECONDS
    while home.read_state().paired_port != port:
        if not home.is_running() or time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True

"""The link and the QR code of `dsd pair`."""

import socket
from types import SimpleNamespace

import numpy as np
import pytest
import zxingcpp

from dsd_core.errors import AddressInUse, UsageError
from dsd_core.network import private_file
from dsd_launcher import pairing
from dsd_launcher.home import Home

pytestmark = pytest.mark.quick


def scan(text):
    """Return the content of a QR code that is drawn in block characters."""
    rows = [[character in dark for character in line] for line in text.splitlines() for dark in ("▀█", "▄█")]
    [found] = zxingcpp.read_barcodes(np.where(rows, 0, 255).astype(np.uint8).repeat(4, 0).repeat(4, 1))
    return found.text


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setattr(pairing, "hosts_for_devices", lambda: ["192.168.178.110", "fd00::1", "100.64.0.7"])
    return Home(tmp_path / "home")


def test_the_qr_code_fits_a_terminal_and_carries_the_same_key_until_that_is_forgotten(home):
    offered = pairing.pairing_link(home)
    saved, drawn = pairing.read_pairing(home), pairing.draw(offered["qr_code"], in_colour=False)
    assert scan(drawn) == offered["link"] == f"http://192.168.178.110:{saved.port}/#key={saved.key}"
    assert offered["other_links"] == [f"http://100.64.0.7:{saved.port}/#key={saved.key}"]
    assert len(drawn.splitlines()) <= 20
    assert pairing.pairing_link(home) == offered
    pairing.forget_pairing(home)
    assert saved.key not in pairing.pairing_link(home)["link"]


@pytest.mark.parametrize("content", ["", "[]", '{"version": 1, "key": "", "port": 4280}', '{"version": 2}'])
def test_a_damaged_pairing_admits_nobody(home, content):
    private_file.replace(home.pairing_file, content.encode())
    with pytest.raises(UsageError, match="dsd pair --forget"):
        pairing.read_pairing(home)


def test_no_link_leads_to_another_program_that_has_taken_the_saved_port(home, monkeypatch):
    monkeypatch.setattr(pairing, "WAIT_SECONDS", 0)
    monkeypatch.setattr(home, "is_running", lambda: True)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        monkeypatch.setattr(pairing, "free_port", lambda _: port)
        with pytest.raises(AddressInUse, match=f"another program uses port {port}"):
            pairing.open_pairing(home)
        monkeypatch.setattr(home, "read_state", lambda: SimpleNamespace(paired_port=port))
        assert f":{port}/#key=" in pairing.open_pairing(home)["link"]


def test_a_machine_without_a_network_opens_no_port(home, monkeypatch):
    monkeypatch.setattr(pairing, "hosts_for_devices", list)
    with pytest.raises(UsageError, match="no network"):
        pairing.pairing_link(home)
    assert pairing.read_pairing(home) is None

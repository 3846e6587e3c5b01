"""The doctor's reading of Windows' firewall. It changes nothing there."""

import os

import pytest

from dsd_node.reachability import windows_firewall
from tests.faults.windows.smoke.programs import windows_only

pytestmark = windows_only


def test_the_registry_gives_all_values_of_a_key_by_name():
    values = windows_firewall._registry_values(r"SOFTWARE\Microsoft\Windows NT\CurrentVersion")  # Wine has no firewall's key.
    assert ("Windows" in values["ProductName"], values["CurrentMajorVersionNumber"] >= 10) == (True, True)


def test_windows_tells_its_networks_and_rules():
    if "WINEPREFIX" in os.environ:
        pytest.skip("Wine has no PowerShell")
    said = {says for _, says in windows_firewall.check_windows(4100, has_service=True)}
    assert said.isdisjoint({windows_firewall.UNKNOWN, windows_firewall.NO_NETWORK})

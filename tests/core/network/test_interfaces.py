"""The order of a machine's addresses, with the adapter names of Linux, Windows and macOS."""

from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from dsd_core.network.links import interfaces
from dsd_core.network.links.interfaces import Interface, rank, rank_for_devices

LINUX = [
    ("lo", "127.0.0.1"),
    ("docker0", "172.17.0.1"),
    ("enp1s0", "169.254.77.1"),
    ("enp2s0", "10.1.0.2"),
    ("wlan0", "192.168.1.2"),
    ("wlan0", "fe80::1"),
    ("wlan0", "2001:db8::2"),
    ("wlan0", "2001:db8::abcd"),
    ("tailscale0", "100.64.0.1"),
]
WINDOWS = [
    ("Hyper-V Virtual Ethernet Adapter vEthernet (WSL)", "172.20.0.1"),
    ("VirtualBox Host-Only Ethernet Adapter Ethernet 2", "192.168.56.1"),
    ("VMware Virtual Ethernet Adapter for VMnet8 VMware Network Adapter VMnet8", "192.168.80.1"),
    ("Microsoft Wi-Fi Direct Virtual Adapter Local Area Connection* 1", "192.168.137.1"),
    ("NordLynx Tunnel NordLynx", "10.5.0.2"),
    ("Intel(R) Wi-Fi 6 AX201 160MHz Wi-Fi", "192.168.1.2"),
    ("ZeroTier Virtual Port ZeroTier One", "10.147.17.2"),
    ("Software Loopback Interface 1 Loopback Pseudo-Interface 1", "::1"),
]
HYPER_V = [WINDOWS[0], ("Hyper-V Virtual Ethernet Adapter #2 vEthernet (External)", "192.168.1.2")]
MACOS = [("bridge100", "192.168.64.1"), ("utun3", "10.8.0.2"), ("utun4", "100.64.0.1"), ("en0", "192.168.1.2")]


@pytest.mark.parametrize(
    ("adapters", "default_routes", "best"),
    [
        (LINUX, ["192.168.1.2", "2001:db8::abcd"], ["192.168.1.2", "100.64.0.1", "2001:db8::abcd", "10.1.0.2", "172.17.0.1"]),
        (WINDOWS, ["192.168.1.2"], ["192.168.1.2", "10.147.17.2", "10.5.0.2"]),
        (WINDOWS, ["10.5.0.2"], ["192.168.1.2", "10.147.17.2", "10.5.0.2"]),
        (MACOS, ["100.64.0.1"], ["192.168.1.2", "100.64.0.1", "10.8.0.2"]),
        (HYPER_V, ["192.168.1.2"], ["192.168.1.2", "172.20.0.1"]),
        (MACOS, [], ["192.168.1.2", "100.64.0.1", "10.8.0.2", "192.168.64.1"]),
        ([("clat", "192.0.0.2"), ("en0", "2001:db8::2")], ["192.0.0.2", "2001:db8::2"], ["2001:db8::2"]),
        ([("bridge0", "169.254.1.2"), ("bridge0", "fe80::1")], [], ["169.254.1.2"]),
    ],
)
def test_the_lan_ranks_first_and_each_kind_of_network_is_in_the_top_three(adapters, default_routes, best):
    ranked = rank([Interface(name, ip_address(ip)) for name, ip in adapters], default_routes)
    assert ranked[: max(3, len(best))] == best


@pytest.mark.parametrize(
    ("adapters", "default_routes", "shown"),
    [
        (WINDOWS, ["10.5.0.2"], ["192.168.1.2", "10.147.17.2"]),
        ([*MACOS, ("utun3", "fd00::2")], ["10.8.0.2"], ["192.168.1.2", "100.64.0.1"]),
        (MACOS, ["192.168.1.2"], ["192.168.1.2", "100.64.0.1", "10.8.0.2"]),
        (HYPER_V, ["192.168.1.2"], ["192.168.1.2"]),
        ([("ppp0", "203.0.113.7")], ["203.0.113.7"], ["203.0.113.7"]),
    ],
    ids=["a provider's VPN", "its IPv6 address", "one's own VPN", "a virtual switch", "nothing else"],
)
def test_a_person_is_shown_no_address_that_other_devices_cannot_reach(adapters, default_routes, shown):
    assert rank_for_devices([Interface(name, ip_address(ip)) for name, ip in adapters], default_routes) == shown


def test_a_machine_without_a_network_has_no_address():
    assert rank([Interface("lo", ip_address("127.0.0.1")), Interface("lo", ip_address("::1"))], []) == []


def test_a_macs_fast_ethernet_goes_before_its_wifi_although_neither_has_a_speed(monkeypatch):
    ports = {"en0": "Wi-Fi", "en6": "iPhone USB", "en7": "USB 10/100/1G/2.5G LAN"}
    listing = "".join(f"\nHardware Port: {port}\nDevice: {name}\nEthernet Address: N/A\n" for name, port in ports.items())
    ips = {name: f"192.168.1.{number + 2}" for number, name in enumerate(ports)}
    adapters = [interfaces.ifaddr.Adapter(name, name, [interfaces.ifaddr.IP(ip, 24, name)]) for name, ip in ips.items()]
    stats = dict.fromkeys(ips, SimpleNamespace(isup=True, speed=0))
    addresses = {name: [SimpleNamespace(address=ip)] for name, ip in ips.items()}
    monkeypatch.setattr(interfaces, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(interfaces, "psutil", SimpleNamespace(net_if_stats=lambda: stats, net_if_addrs=lambda: addresses))
    monkeypatch.setattr(interfaces.ifaddr, "get_adapters", lambda: adapters)
    monkeypatch.setattr(interfaces.subprocess, "run", lambda *_, **__: SimpleNamespace(stdout=listing))
    found = [(each.address.host, each.link.describe()) for each in interfaces.local_adapters()]
    assert found == [(ips["en7"], "Ethernet"), (ips["en6"], "LAN"), (ips["en0"], "Wi-Fi")]

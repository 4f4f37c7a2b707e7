"""Finds out which hosts answer or announce an address with ARP or NDP, and what a neighbour cache holds."""

import contextlib
import ipaddress
import json
import socket
import time

from deploy.harness.network import family_of

_ALL, _ARP, _IPV6 = 0x0003, 0x0806, 0x86DD
_ARP_REPLY, _ICMPV6, _NEIGHBOUR_ADVERTISEMENT = 2, 58, 136
_DISCARD_PORT = 9


def mac_address(host, device):
    link = json.loads(host.run("ip", "-json", "link", "show", device).stdout)[0]
    return bytes.fromhex(link["address"].replace(":", ""))


def neighbour_cache(host):
    """Returns {address: MAC address}."""
    entries = json.loads(host.run("ip", "-json", "neighbour").stdout)
    return {entry["dst"]: bytes.fromhex(entry["lladdr"].replace(":", "")) for entry in entries if "lladdr" in entry}


def claims(switch, port, action, seconds):
    """Calls `action`, and returns the addresses that the host at `port` answers for or announces in `seconds`."""
    with switch.entered():
        capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
    with capture:
        capture.bind((port, _ALL))
        action()
        found, deadline = set(), time.monotonic() + seconds
        with contextlib.suppress(TimeoutError):
            while (left := deadline - time.monotonic()) > 0:
                capture.settimeout(left)
                packet, (_, protocol, direction, *_) = capture.recvfrom(2048)
                if direction != socket.PACKET_OUTGOING and protocol in (_ARP, _IPV6):
                    # Caches learn the sender of an ARP request too.
                    found.add(packet[14:18] if protocol == _ARP else _claimed_address(6, packet))
        return {str(ipaddress.ip_address(packed)) for packed in found if packed}


def responders(observer, device, address, seconds=1):
    """Makes the observer's kernel resolve `address`, and returns the MAC addresses of all that answer."""
    family, packed = family_of(address), ipaddress.ip_address(address).packed
    with observer.entered():
        capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
    with capture, observer.socket(family, socket.SOCK_DGRAM) as trigger:
        capture.bind((device, _ARP if family == 4 else _IPV6))
        observer.run("ip", "neighbour", "flush", "to", address, "dev", device)
        trigger.sendto(b"", (address, _DISCARD_PORT))
        time.sleep(seconds)
        capture.setblocking(False)
        found = set()
        with contextlib.suppress(BlockingIOError):
            while True:
                packet, (*_, sender) = capture.recvfrom(2048)
                if _claimed_address(family, packet) == packed:
                    found.add(sender)
        return found


def _claimed_address(family, packet):
    if family == 4:
        return packet[14:18] if packet[7] == _ARP_REPLY else None
    return (
        packet[48:64] if len(packet) >= 64 and (packet[6], packet[40]) == (_ICMPV6, _NEIGHBOUR_ADVERTISEMENT) else None
    )

"""Recognizes loopback hosts. Through a proxy, they would mean the proxy's machine."""

import ipaddress


def is_loopback(host: str) -> bool:
    """`host` is in lowercase, and without the brackets of an IPv6 address."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        name = host.removesuffix(".")
        return name == "localhost" or name.endswith(".localhost")
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped.is_loopback
    return address.is_loopback

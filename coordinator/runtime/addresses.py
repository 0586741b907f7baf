"""The one parser of `host:port` addresses. An IPv6 host is written in brackets: `[::1]:7101`."""

import ipaddress
import re
from typing import Final

LOOPBACK_NETWORKS: Final = ("127.0.0.0/8", "::1")

_ADDRESS: Final = re.compile(r"(?:\[([0-9A-Fa-f.]*:[0-9A-Fa-f:.]+)\]|([^\s:/\[\]]+)):([0-9]{1,5})")


def split_address(address: str) -> tuple[str, int]:
    """Return the host, without brackets, and the port. Raises `ValueError`."""
    found = _ADDRESS.fullmatch(address)
    if found is None:
        raise ValueError(
            f"expected host:port, such as 127.0.0.1:7101 or [::1]:7101, not {address!r}"
        )
    if int(found[3]) > 65535:
        raise ValueError(f"expected a port up to 65535, not {found[3]}")
    return found[1] or found[2], int(found[3])


def join_address(host: str, port: int) -> str:
    """Format a host and port as `host:port`, the inverse of `split_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether a host is `localhost` or a loopback IP address. No name is looked up."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"

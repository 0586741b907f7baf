"""The types of a topology's text values, with their parsers (see `deploy.inputs.schema`)."""

import ipaddress
import re
from contextlib import suppress
from typing import Annotated, Final

from msgspec import Meta

from coordinator.runtime.addresses import join_address, split_address
from deploy.inputs.values import InputError, clean, quote

TLS_OFF: Final = "off"

_TLS: Final = '"off" or a certificate folder, such as "./certificates"'
_NETWORK: Final = 'an IP address or a range without host bits, such as "198.18.0.0/24"'
_IPV4_MAPPED_PREFIX_BITS: Final = 96
_SWITCH_WORDS: Final = ("on", "true", "yes", "enabled", "false", "no", "none", "disabled")
# The last label starts with a letter, so that a mistyped IP address is not taken for a name.
_HOST_NAME: Final = re.compile(r"((?!-)[a-z0-9-]{1,63}(?<!-)\.)*[a-z][a-z0-9-]{0,62}(?<!-)")


def is_host_name(host: str) -> bool:
    """Whether `host` is a lower-case DNS name, as opposed to an IP address."""
    return len(host) <= 253 and _HOST_NAME.fullmatch(host) is not None


def _parse_ip(text: str) -> str:
    """Parse an IPv4 or IPv6 address into its canonical spelling. Raises `InputError`."""
    if "%" not in text:  # an IPv6 zone is meaningful on one host only
        with suppress(ValueError):
            return str(ipaddress.ip_address(clean(text).removeprefix("[").removesuffix("]")))
    raise InputError(f"expected an IP address, such as 127.0.0.1 or ::1, not {quote(text)}")


def _parse_network(text: str) -> str:
    """Parse an IP address or a CIDR range into its canonical spelling. Raises `InputError`."""
    if "%" not in text:
        with suppress(ValueError):
            network = ipaddress.ip_network(clean(text).removeprefix("[").removesuffix("]"))
            # `ss` shows gRPC's IPv4 clients as [::ffff:a.b.c.d], but no packet has that address.
            if isinstance(network, ipaddress.IPv6Network) and (
                ipv4 := network.network_address.ipv4_mapped
            ):
                return f"{ipv4}/{network.prefixlen - _IPV4_MAPPED_PREFIX_BITS}"
            return str(network)
    raise InputError(f"expected {_NETWORK}, not {quote(text)}")


def _parse_address(text: str) -> str:
    """Parse a `host:port` address into its canonical spelling, so that duplicates compare equal."""
    if not text:  # selects the default of `replication`; the topology rules refuse it elsewhere
        return text
    host, port = split_address(clean(text))
    name = host.lower().removesuffix(".")
    try:
        return join_address(name if is_host_name(name) else _parse_ip(host), port)
    except InputError:
        raise InputError(f"expected an IP address or a host name, not {quote(host)}") from None


def _parse_tls(text: str) -> str:
    """Parse the `tls` key: a certificate directory, or "off"."""
    word = clean(text).lower()
    # Taken as a folder, a word such as "false" would receive private keys.
    if word in _SWITCH_WORDS or any(each < " " for each in text):
        raise InputError(f"expected {_TLS}, not {quote(text)}; TLS is on if the key is omitted")
    return word if word in (TLS_OFF, "") else text


Name = Annotated[
    str,
    Meta(
        pattern=r"^[a-z][a-z0-9-]{0,30}$",
        description="a name of up to 31 lower-case ASCII letters, digits and hyphens that starts "
        'with a letter, such as "a1"',
    ),
]
Address = Annotated[
    str, Meta(description='host:port, such as "127.0.0.1:7101"', extra={"parse": _parse_address})
]
IpAddress = Annotated[
    str, Meta(description='an IP address, such as "127.0.0.1"', extra={"parse": _parse_ip})
]
IpNetwork = Annotated[str, Meta(description=_NETWORK, extra={"parse": _parse_network})]
Tls = Annotated[str, Meta(description=_TLS, extra={"parse": _parse_tls})]

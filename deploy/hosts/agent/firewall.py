"""Validates a drill's packet filter rules, and renders them for nftables."""

import ipaddress
import json
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from deploy.hosts.agent.system import AgentError

TABLE: Final = "inet kessai_fault"
DELETE_TABLE: Final = f"add table {TABLE}\ndelete table {TABLE}\n"
_RESOLUTION: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class PacketMatch:
    """Selects the TCP packets whose `field` is one of `ports`.

    It matches the remote networks in `peers` or, with `invert`, every other address.
    """

    field: str
    ports: Sequence[int]
    peers: Sequence[str]
    invert: bool


@dataclass(frozen=True, slots=True)
class DropRule:
    """Drops a `share` of the TCP packets whose `field` is one of `ports`.

    It matches the remote networks in `peers` or, with `invert`, every other address. Dropped
    packets are counted under the number `counter`.
    """

    counter: int
    hook: Literal["input", "output"]
    field: Literal["sport", "dport"]
    ports: Sequence[int]
    peers: Sequence[str]
    invert: bool = False
    share: float = 1.0


def ruleset(request: bytes, allowed_ports: Collection[int]) -> str:
    """Builds an nftables script that installs the packet drop rules in the JSON list `request`.

    The caller is less privileged than this program, so none of its text reaches the script.
    Raises `AgentError`.
    """
    lines = [f"add table {TABLE}"]
    for hook in ("input", "output"):
        lines.append(f"add chain {TABLE} {hook} {{ type filter hook {hook} priority -10; }}")
    try:
        for fields in json.loads(request):
            lines += _render_drop_rule(DropRule(**fields), allowed_ports)
    except (OverflowError, RecursionError, TypeError, ValueError) as problem:
        raise AgentError(f"invalid network fault: {problem}") from problem
    return DELETE_TABLE + "\n".join(lines) + "\n"


def counters_hit(listing: str) -> list[int]:
    """Lists the counters of rules that have matched a packet, from `nft --json list table`."""
    rules = [each["rule"] for each in json.loads(listing)["nftables"] if "rule" in each]
    return [
        int(rule["comment"])
        for rule in rules
        if any(step.get("counter", {}).get("packets") for step in rule["expr"])
    ]


def _render_drop_rule(rule: DropRule, allowed_ports: Collection[int]) -> Iterator[str]:
    """Validates a drop rule, and yields its nft command for each IP version."""
    if rule.hook not in ("input", "output"):
        raise ValueError("unknown hook")
    if not 0 < rule.share <= 1:
        raise ValueError(f"expected a share above 0 and up to 1, not {rule.share}")
    action = f'counter drop comment "{int(rule.counter)}"'
    if rule.share < 1:
        action = f"numgen random mod {_RESOLUTION} < {int(rule.share * _RESOLUTION)} {action}"
    packets = PacketMatch(rule.field, rule.ports, rule.peers, rule.invert)
    remote = "saddr" if rule.hook == "input" else "daddr"
    for match in render_matches(packets, remote, allowed_ports):
        yield f"add rule {TABLE} {rule.hook} {match} {action}"


def render_matches(rule: PacketMatch, remote: str, allowed_ports: Collection[int]) -> Iterator[str]:
    """Validates a rule's ports and peers, and yields its nft expression for each IP version.

    `remote` is the header field with the peer's address. Raises `TypeError`, `ValueError`.
    """
    if rule.field not in ("sport", "dport"):
        raise ValueError("unknown field")
    if not rule.ports or any(port not in allowed_ports for port in rule.ports):
        raise ValueError(f"expected ports of this cluster, not {rule.ports}")
    ports = f"tcp {rule.field} {{ {', '.join(str(int(port)) for port in rule.ports)} }}"
    remote += " !=" if rule.invert else ""
    # An IPv6 zone is free text.
    peers = [ipaddress.ip_network(str(each).partition("%")[0]) for each in rule.peers]
    for version, family in ((4, "ip"), (6, "ip6")):
        if networks := ", ".join(str(each) for each in peers if each.version == version):
            yield f"{family} {remote} {{ {networks} }} {ports}"

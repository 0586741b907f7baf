"""Delays packets that leave this host, without netem and without replacing a queueing discipline.

An nftables egress rule diverts the packets to a veth pair. A transient systemd unit
(`delay_forwarder.py`) resends them later, and removes the rules whenever it ends.
"""

import json
import shutil
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from deploy.hosts.agent.firewall import PacketMatch, render_matches
from deploy.hosts.agent.system import BIN, AgentError, run, systemctl

TABLE: Final = "netdev kessai_delay"
MAX_DELAY_MS: Final = 10_000
RESENT_MARK: Final = 0x4B5344
"""The packet mark that exempts a delayed packet from being diverted again."""

_DELETE_TABLE: Final = f"add table {TABLE}\ndelete table {TABLE}\n"
_UNIT: Final = "kessai-delay-"
_MAX_DISTINCT_DELAYS: Final = 8


@dataclass(frozen=True, slots=True)
class DelayRule:
    """Delays outgoing TCP packets by `delay_ms`. The other fields are those of `DropRule`."""

    counter: int
    field: Literal["sport", "dport"]
    ports: Sequence[int]
    peers: Sequence[str]
    delay_ms: float
    invert: bool = False


@dataclass(frozen=True, slots=True)
class DelaySetup:
    """An nftables script, and the interface and delay in ms of each veth link that it uses."""

    script: str
    links: dict[str, tuple[str, float]]


def unsupported_reason() -> str:
    """Returns why this host cannot delay packets, or "". Tries it in a new network namespace."""
    trial = f"add table {TABLE}\n{_render_chain(0, 'lo')}\nadd rule {TABLE} out0 fwd to lo\n"
    try:
        run("unshare", "--net", "ip", "link", "add", "type", "veth")
        run("unshare", "--net", "nft", "--file", "-", stdin=trial)
        ethernet_interfaces()
    except (AgentError, OSError) as problem:
        return (
            "link latency needs iproute2, nftables, an Ethernet interface, and Linux 5.16 or later "
            f"with veth and the nftables egress hook ({' '.join(str(problem).split())})"
        )
    return ""


def ethernet_interfaces() -> list[str]:
    """Lists the Ethernet interfaces that are up and have an address. Raises `AgentError`."""
    found = [
        each["ifname"]
        for each in json.loads(run("ip", "-json", "address", "show", "up"))
        if each.get("link_type") == "ether"
        and any(address.get("scope") == "global" for address in each.get("addr_info", ()))
    ]
    if not found:
        raise AgentError("no Ethernet interface has an address")
    return found


def plan_setup(
    request: bytes, allowed_ports: Collection[int], interfaces: Sequence[str]
) -> DelaySetup:
    """Validates the JSON list of `DelayRule`s in `request`, and plans them for each interface.

    None of the caller's text reaches the script. Raises `AgentError`.
    """
    lines = [f"add table {TABLE}", *(_render_chain(*each) for each in enumerate(interfaces))]
    links: dict[tuple[str, float], str] = {}
    try:
        for rule in (DelayRule(**fields) for fields in json.loads(request)):
            if not 0 < rule.delay_ms <= MAX_DELAY_MS:
                raise ValueError(f"expected a delay of up to {MAX_DELAY_MS} ms")
            packets = PacketMatch(rule.field, rule.ports, rule.peers, rule.invert)
            matches = list(render_matches(packets, "daddr", allowed_ports))
            for number, interface in enumerate(interfaces):
                link = links.setdefault((interface, float(rule.delay_ms)), f"kdelay{len(links)}")
                lines += (
                    f"add rule {TABLE} out{number} meta mark != {RESENT_MARK} {match} "
                    f'counter fwd to {link} comment "{int(rule.counter)}"'
                    for match in matches
                )
        if len(links) > _MAX_DISTINCT_DELAYS * len(interfaces):
            raise ValueError(f"expected at most {_MAX_DISTINCT_DELAYS} different delays")
    except (OverflowError, RecursionError, TypeError, ValueError) as problem:
        raise AgentError(f"invalid network fault: {problem}") from problem
    return DelaySetup("\n".join(lines) + "\n", {link: key for key, link in links.items()})


def install(setup: DelaySetup) -> None:
    """Replaces this host's packet delays. Raises `AgentError`."""
    remove()
    for link, (interface, delay_ms) in setup.links.items():
        run(
            *("systemd-run", "--collect", f"--unit={_UNIT}{link}", "--service-type=notify"),
            f"--setenv=PYTHONPATH={BIN.parent / 'python'}",
            # Without its forwarder, a diverted packet would be lost.
            f"--property=ExecStopPost=-{shutil.which('nft')} delete table {TABLE}",
            f"--property=ExecStopPost=-{shutil.which('ip')} link delete {link}",
            *(BIN / "python", "-m", "deploy.hosts.agent.delay_forwarder"),
            *(link, interface, str(delay_ms)),
        )
    run("nft", "--file", "-", stdin=setup.script)


def remove() -> None:
    """Stops delaying packets. Those that are waiting are still sent."""
    run("nft", "--file", "-", stdin=_DELETE_TABLE)
    systemctl("stop", [f"{_UNIT}*.service"])


def _render_chain(number: int, interface: str) -> str:
    """Returns the nft command that adds the chain for an interface's outgoing packets."""
    hook = f'type filter hook egress device "{interface}" priority 0;'
    return f"add chain {TABLE} out{number} {{ {hook} }}"

"""Builds a virtual network with iproute2, and injects faults into it with nftables."""

import json
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import permutations
from typing import Final

from coordinator.runtime.addresses import split_address
from deploy.clusters import ClusterError
from deploy.clusters.interface import SITE, Cut, Delay, Impairment, Loss, SwitchDown, SwitchLoss
from deploy.clusters.subprocesses import run_or_raise
from deploy.local.network import delay
from deploy.local.network.layout import MANAGEMENT, Layout, Link
from deploy.local.network.namespaces import inside
from deploy.local.tools import nft
from deploy.state import PROJECT
from deploy.topology import Topology

_STOP_TIMEOUT_S: Final = 10.0
_CROSSED: Final = 10
"""The routing table for packets that arrive over the inter-switch link."""

# A new namespace inherits these sysctls, so set them all. Routes whose link has no carrier are
# skipped in favour of the next one.
_SETTINGS: Final = """
cd /proc/sys/net/ipv4
echo {forwards} > ip_forward
for each in conf/*/rp_filter conf/*/send_redirects; do echo 0 > $each; done
echo 1 > conf/all/ignore_routes_with_linkdown
if [ -e ../ipv6 ]; then echo 1 > ../ipv6/conf/all/disable_ipv6; fi
exec ip -batch -
"""
_IP: Final = ("ip", "-batch", "-")

End = tuple[str, Link]
"""One end of a link: its host, and the link."""


@dataclass(frozen=True, slots=True)
class NetworkFaultState:
    """The kernel state that implements a set of network faults.

    `drops` has each host's nftables rules, `down` the disabled interfaces, and `slow` the egress
    delay of each interface in milliseconds.
    """

    drops: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    down: frozenset[End] = frozenset()
    slow: Mapping[End, float] = field(default_factory=dict)


Script = tuple[str, Sequence[str], Iterable[str]]
"""A host, a command to run there, and the lines of its input."""


def command_on(host: str, command: Sequence[str]) -> list[str]:
    """Wraps `command` so that it runs in a host's namespace, without an intermediate process."""
    if host == MANAGEMENT:
        return list(command)
    return ["nsenter", f"--net=/run/netns/{host}", "--", *command]


def check_dropping() -> None:
    """Installs and removes a trial nftables drop rule; raises `ClusterError` if that fails."""
    command = [*nft.command(nft.find()), "-f", "-"]
    try:
        for rules in ([f"{match_fraction(0.5)} drop"], ()):
            _run([(MANAGEMENT, command, [ruleset(rules)])])
    except ClusterError as problem:
        raise ClusterError(
            f"{problem}. This drill drops packets, which needs the kernel module nf_tables: "
            "`modprobe nf_tables` as root, or choose a drill that kills or pauses processes"
        ) from problem


class Network:
    """Creates a topology's virtual network for a `with` block, and applies faults to it.

    Call `namespaces.enter` first, and build one network at a time. The calling process becomes the
    management host, which reaches every host despite any fault. Raises `ClusterError`.
    """

    def __init__(self, topology: Topology) -> None:
        self.layout = Layout(topology)
        self._faults = NetworkFaultState()
        self._delays: dict[End, _DelayProcess] = {}
        self._stack = ExitStack()

    def __enter__(self) -> Network:
        """Creates the virtual network's namespaces, links and routes."""
        if not inside():
            raise ClusterError("a network is built in a namespace of its own: call `enter` first")
        with ExitStack() as stack:
            stack.callback(self._tear_down)
            _run([(MANAGEMENT, _IP, self._creation_commands())])
            _run(
                [
                    (
                        name,
                        ("sh", "-c", _SETTINGS.format(forwards=int(host.forwards))),
                        self._configuration(name),
                    )
                    for name, host in self.layout.hosts.items()
                ]
            )
            self.set(())
            self._limit_connections()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *problem: object) -> None:
        self._stack.close()

    def set(self, impairments: Collection[Impairment]) -> None:
        """Replaces the injected network faults. After an error, a retry redoes affected hosts."""
        distance = site_delays(self.layout.topology)
        wanted, before = translated(self.layout, [*distance, *impairments]), self._faults
        touched = {**before.drops, **wanted.drops}
        self._faults = NetworkFaultState(
            dict.fromkeys(touched, ("not known",)), before.down | wanted.down
        )
        self._set_delays(wanted)
        scripts: list[Script] = []
        if wanted.drops != before.drops:
            command = [*nft.command(nft.find()), "-f", "-"]
            scripts += [
                (host, command, [ruleset(wanted.drops.get(host, ()))])
                for host in touched
                if wanted.drops.get(host) != before.drops.get(host)
            ]
        changed = wanted.down ^ before.down
        for host in {host for host, _ in changed}:
            links = [link for each, link in changed if each == host]
            down = [f"link set {link.label} down" for link in links if (host, link) in wanted.down]
            up = [
                self._link_up_commands(host, link)
                for link in links
                if (host, link) not in wanted.down
            ]
            scripts.append((host, _IP, [*down, *(line for lines in up for line in lines)]))
        _run(scripts)
        self._faults = wanted

    def hit(self, impairment: Impairment) -> bool:
        """Whether an injected network fault has taken links down, or dropped or delayed packets."""
        own = translated(self.layout, [impairment])
        for host, rules in own.drops.items():
            if has_dropped(command_on(host, ()), self._faults.drops.get(host, ()), rules):
                return True
        for host, link in own.slow:
            if any(_packet_counts(command_on(host, ()), "netdev", f"w{link.label}")):
                return True
        up = {host: _links_up(host) for host in {host for host, _ in own.down}}
        return bool(own.down) and not any(link.label in up[host] for host, link in own.down)

    # Internals ----------------------------------------------------------------------------------

    def _creation_commands(self) -> Iterator[str]:
        """Yields the `ip` commands that create the namespaces and veth links."""
        yield from (f"netns add {name}" for name in self.layout.hosts if name != MANAGEMENT)
        for link in self.layout.links:
            near, far = (
                f"{link.label} index {link.interface(end)}"
                + (f" netns {end}" if end != MANAGEMENT else "")
                for end in link.ends
            )
            yield f"link add {near} type veth peer name {far}"

    def _configuration(self, name: str) -> Iterator[str]:
        """Yields the `ip` commands that set a host's addresses and routes."""
        yield from (f"address add {a}/32 dev lo" for a in self.layout.hosts[name].addresses)
        yield "link set lo up"
        for route in self.layout.routes:
            if route.host == name and route.link is None:
                table = _CROSSED if route.crossed else "main"
                yield f"route add unreachable {route.to} metric {route.metric} table {table}"
        for link in self.layout.at(name):
            yield from self._link_up_commands(name, link)
            if any({name, link.far(name)} <= set(own) for own in self.layout.switches.values()):
                # What one switch sends to another one is not sent back.
                yield f"rule add priority 110 iif {link.label} lookup {_CROSSED}"
                yield f"rule add priority 111 iif {link.label} unreachable"

    def _link_up_commands(self, host: str, link: Link) -> Iterator[str]:
        """Yields the `ip` commands that bring a link up and restore the routes that it lost."""
        yield f"link set {link.label} up"
        via = self.layout.hosts[link.far(host)].address
        for route in self.layout.routes:
            if route.host == host and route.link == link:
                source = route.source or self.layout.hosts[host].address
                yield (
                    f"route replace {route.to} via {via} dev {link.label} onlink src {source} "
                    f"metric {route.metric} table {_CROSSED if route.crossed else 'main'}"
                )

    def _limit_connections(self) -> None:
        """Installs the topology's limit of new connections on each node's host."""
        topology = self.layout.topology
        if topology.firewall is None:
            return
        hosts = self.layout.hosts
        inside = [ip for name in topology.programs if name in hosts for ip in hosts[name].addresses]
        command = [*nft.command(nft.find()), "-f", "-"]
        scripts: list[Script] = []
        for node in topology.nodes:
            rules = topology.firewall.ruleset(node.name, split_address(node.terminals)[1], inside)
            scripts.append((node.name, command, [rules]))
        _run(scripts)

    def _set_delays(self, wanted: NetworkFaultState) -> None:
        """Starts and stops packet delay processes so that each link has the requested latency."""
        for end, running in list(self._delays.items()):
            if wanted.slow.get(end) != running.delay_ms:
                self._delays.pop(end).stop()
        for end, delay_ms in wanted.slow.items():
            if end not in self._delays:
                self._delays[end] = _DelayProcess(end, delay_ms)

    def _tear_down(self) -> None:
        """Deletes the network and restores the management host's namespace."""
        self._set_delays(NetworkFaultState())
        self._faults = NetworkFaultState()
        hosts = self.layout.hosts
        lines = [f"link delete {link.label}" for link in self.layout.at(MANAGEMENT)]
        lines += [f"netns delete {name}" for name in hosts if name != MANAGEMENT]
        lines += [f"address delete {hosts[MANAGEMENT].address}/32 dev lo"]
        # Ignore errors: the network may have been built only in part.
        command = ["ip", "-force", "-batch", "-"]
        subprocess.run(command, input="\n".join(lines), text=True, capture_output=True, check=False)


class _DelayProcess:
    """A helper process (delay.py) that delays the packets leaving one interface."""

    def __init__(self, end: End, delay_ms: float) -> None:
        self.delay_ms = delay_ms
        host, link = end
        program = [sys.executable, "-m", delay.__name__, link.label, str(delay_ms)]
        self._program = subprocess.Popen(
            command_on(host, program),
            cwd=PROJECT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._program.stdout is not None
        if self._program.stdout.readline().strip() != delay.READY:
            self.stop()
            raise ClusterError(f"packets cannot be delayed on {host}")

    def stop(self) -> None:
        """Stops the packet delay process after it has delivered its queued packets."""
        try:
            self._program.communicate(timeout=self.delay_ms / 1000 + _STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._program.kill()
            self._program.communicate()


def _run(scripts: Sequence[Script]) -> None:
    """Runs network setup scripts in their hosts' namespaces. Raises `ClusterError` if one fails."""
    started = [
        subprocess.Popen(
            command_on(host, command),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        for host, command, _ in scripts
    ]
    failed = []
    for program, (host, command, lines) in zip(started, scripts, strict=True):
        stderr = program.communicate("\n".join(lines) + "\n")[1]
        if program.returncode != 0:
            failed.append(f"{host}: {command[0]}: {stderr.strip() or program.returncode}")
    if failed:
        raise ClusterError(f"the network cannot be changed: {failed[0]}")


def has_dropped(enter: Sequence[str], installed: Iterable[str], rules: Collection[str]) -> bool:
    """Whether any of the nftables `rules` has dropped a packet on a host.

    `installed` is the host's whole `ruleset`, and `enter` the command prefix that enters its
    network namespace.
    """
    counts = _packet_counts(enter, "ip", "kessai")
    return any(count for rule, count in zip(installed, counts, strict=False) if rule in rules)


def _packet_counts(enter: Sequence[str], family: str, table: str) -> list[int]:
    """The packet counters of the rules in an nftables table."""
    listing = _output([*enter, *nft.command(nft.find()), "list", "table", family, table])
    return [int(count) for count in re.findall(r"counter packets (\d+)", listing)]


def _links_up(host: str) -> set[str]:
    """The names of a host's interfaces that are up."""
    links = json.loads(_output(command_on(host, ("ip", "-json", "link", "show"))))
    return {link["ifname"] for link in links if "UP" in link["flags"]}


def _output(command: Sequence[str]) -> str:
    """Runs a network inspection command and returns its output. Raises `ClusterError`."""
    return run_or_raise(command, "cannot inspect the network")


# Translating faults to kernel rules - -------------------------------------------------------------


def site_delays(topology: Topology) -> list[Delay]:
    """Returns the packet delays that emulate the round-trip time between the topology's sites."""
    sites = [SITE + site.name for site in topology.sites if topology.rtt_ms]
    return [Delay(src, dst, topology.rtt_ms / 2) for src, dst in permutations(sites, 2)]


def translated(layout: Layout, impairments: Iterable[Impairment]) -> NetworkFaultState:
    """Returns the firewall rules, disabled links and delays that simulate these network faults.

    Losses apply in sequence, and delays add up.
    Raises `ClusterError` for an unknown name.
    """
    drops: dict[str, list[str]] = defaultdict(list)
    down: set[End] = set()
    slow: dict[End, float] = defaultdict(float)
    for each in impairments:
        match each:
            case Cut(src, dst):
                for host in _filtering_hosts(layout, src, dst):
                    drops[host].append(f"{_match_source(layout, src)} drop")
            case Loss(src, dst, share):
                for host in _filtering_hosts(layout, src, dst):
                    drops[host].append(f"{_match_source(layout, src)} {match_fraction(share)} drop")
            case SwitchLoss(switch, share):
                drops[layout.switch(switch)].append(f"{match_fraction(share)} drop")
            case SwitchDown(switch, host):
                name = layout.switch(switch)
                out = [layout.link(name, host)] if host else layout.at(name)
                down |= {(name, link) for link in out}
            case Delay(src, dst, delay_ms):
                here, there = (layout.routers[layout.place(name)] for name in (src, dst))
                slow[here, layout.link(here, there)] += delay_ms
    return NetworkFaultState(
        {host: tuple(rules) for host, rules in drops.items()}, frozenset(down), slow
    )


def ruleset(drops: Iterable[str]) -> str:
    """An `nft -f` script that atomically replaces a host's drop rules."""
    rules = "\n".join(f"{rule.removesuffix('drop')}counter drop" for rule in drops)
    return f"""
table ip kessai
delete table ip kessai
table ip kessai {{
    chain incoming {{
        type filter hook prerouting priority -300
        {rules}
    }}
}}
"""


def _filtering_hosts(layout: Layout, src: str, dst: str) -> tuple[str, ...]:
    """Returns the hosts on which to install firewall rules that block `src` to `dst` traffic.

    Traffic into a site is filtered at its router.
    """
    place = layout.place(dst)
    if dst == SITE + place and layout.place(src) != place:
        return (layout.routers[place],)
    return layout.members(dst)


def _match_source(layout: Layout, src: str) -> str:
    """Returns an nftables `ip saddr` match for the addresses of the hosts that `src` names."""
    addresses = (each for name in layout.members(src) for each in layout.hosts[name].addresses)
    return f"ip saddr {{ {', '.join(addresses)} }}"


def match_fraction(share: float) -> str:
    """Builds an nftables expression that matches a random fraction of packets, to emulate loss."""
    return f"numgen random mod 1000000 < {round(share * 1_000_000)}"

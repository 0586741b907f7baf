"""Locates a supported etcd binary and builds a member's command line.

etcd below 3.5.16 is refused: a stalled etcd leader of those versions that wakes up revokes leases
it should not (etcd#15247), and 3.5.0 to 3.5.2 may disagree about the data itself.
`python -m deploy.local.etcd` prints the path, after fetching one if there is none.

Without `KESSAI_ETCD`, the newest copy on the machine within one series is used. A download takes
the newest 3.5 of this and every later apt suite, with apt's signature checks. `find` uses the
network only if there is no copy, so that no mirror can delay a cluster's start. `update` searches.
"""

import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import EtcdRequestError
from coordinator.runtime.installation import doc_path
from coordinator.runtime.settings import bind_addresses, path_addresses
from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.names import CLUSTER_CA
from deploy.download_policy import REFUSAL, is_offline
from deploy.local.tools import apt
from deploy.local.tools.tool import TOOLS, Tool, ToolMissing, install_lock, version_of
from deploy.operations.etcd_versions import Version, parse_version
from deploy.topology import EtcdMember, Topology, listen_host

LEAST: Final = (3, 5, 16)

SERIES: Final = (3, 5)
"""The series that is downloaded: a cluster can move between its releases in place, and back."""

SEARCH_TIMEOUT_S: Final = 30.0
"""How long an optional search for a newer release waits for a mirror's index."""

DATABASE: Final = "member/snap/db"
"""The file that holds a member's keys, within its data directory."""


def check(etcd: Path) -> None:
    """Raises `ToolMissing` if the `etcd` binary is too old or is not etcd."""
    need = f"Kessai needs {_REQUIRED} (leases, etcd#15247)"
    found = version(etcd)
    if not found:
        raise ToolMissing(f"{etcd} does not report an etcd version. {need}")
    if parse_version(found) < LEAST:
        raise ToolMissing(f"{etcd} is etcd {found}, which is too old. {need}")


def version(etcd: Path) -> str:
    """Returns the etcd binary's version, such as "3.5.16", or "". Raises `ToolMissing`."""
    found = re.search(r"etcd Version: (\d+\.\d+\.\d+)", version_of(etcd))
    return found[1] if found else ""


_OLD_SUITES: Final = frozenset({"bullseye", "bookworm", "focal", "jammy", "noble"})
_REQUIRED: Final = f"{'.'.join(map(str, LEAST))} or later"

_SERVER: Final = Tool(
    packages=("etcd-server",),
    inside="usr/bin/etcd",
    check=check,
    too_old=_OLD_SUITES,
    variable="KESSAI_ETCD",
    requirement=f"etcd {_REQUIRED}",
)


def find(
    tools: Path = TOOLS,
    report: Callable[[str], None] = lambda line: None,
    system: Path = Path("/"),
    former: Path | None = None,
) -> Path:
    """Return `KESSAI_ETCD`, or else the newest etcd on this machine, or else download one.

    The first usable copy, starting with `former`, decides the series, because existing data may
    depend on it. Raises `ToolMissing` only if there is no copy at all.
    """
    if chosen := _SERVER.override():
        return chosen
    if best := _newest_copy(tools, report, system, former):
        return best
    if is_offline():
        raise _SERVER.fetch_error(REFUSAL)
    try:
        with install_lock(tools):
            # Another process may have downloaded it meanwhile.
            best = _newest_copy(tools, lambda line: None, system, former)
            return best or _fetch_newest(tools, report, None)
    except (apt.AptFailed, OSError) as problem:
        raise _SERVER.fetch_error(problem) from problem


def update(
    tools: Path = TOOLS,
    report: Callable[[str], None] = lambda line: None,
    system: Path = Path("/"),
) -> Path:
    """Like `find`, but first search apt for a later patch release. A failure is only reported."""
    best = None if _SERVER.override() else _newest_copy(tools, report, system, None)
    if best is None:
        return find(tools, report, system)
    found = version(best)
    if parse_version(found)[:2] != SERIES or is_offline():
        return best
    try:
        with install_lock(tools):
            # Another process may have downloaded a newer one meanwhile.
            best = _newest_copy(tools, lambda line: None, system, None) or best
            return _fetch_newest(tools, report, best)
    except (apt.AptFailed, OSError) as problem:
        report(f"keeping etcd {found}: no newer one could be fetched ({problem})")
        return best


def _newest_copy(
    tools: Path, report: Callable[[str], None], system: Path, former: Path | None
) -> Path | None:
    """Return the newest usable copy in the series of the first one; None if there is none."""
    copies = list(_SERVER.usable_copies(tools, report, system))
    if former is not None:
        with suppress(ToolMissing):
            check(former)
            copies.insert(0, former)
    versions = {each: parse_version(version(each)) for each in dict.fromkeys(copies)}
    same_series = [each for each in versions if versions[each][:2] == versions[copies[0]][:2]]
    return max(same_series, key=versions.__getitem__, default=None)


def _fetch_newest(tools: Path, report: Callable[[str], None], best: Path | None) -> Path:
    """Download the newest release of `SERIES` that runs here, or return `best` if none is newer.

    Without `best`, a later series is the last resort. Raises `AptFailed` or `OSError`.
    """
    (package,) = _SERVER.packages
    have = parse_version(version(best)) if best else ()
    why = f"found etcd {version(best)}" if best else f"no usable {package} found"
    report(f"{why}; looking for the newest one with apt")

    def rank(offer: apt.Offer) -> tuple[bool, Version]:
        """Order offers by version, with those of `SERIES` on top."""
        number = parse_version(offer.version)
        return number[:2] == SERIES, number

    problems = []
    with tempfile.TemporaryDirectory() as work:
        timeout_s = SEARCH_TIMEOUT_S if best else apt.TIMEOUT_S
        offers = apt.offers(package, Path(work), report, _OLD_SUITES, timeout_s)
        for offer in sorted(offers, key=rank, reverse=True):
            in_series, number = rank(offer)
            if best and not (in_series and number > have):
                break
            # Beside an earlier download, which a cluster may be running.
            folder = tools / package
            if folder.exists():
                folder = tools / f"{package}-{offer.version.rpartition(':')[2]}"
            report(f"downloading {package} {offer.version} from {offer.suite}")
            try:
                return _SERVER.install(folder, partial(offer.source.unpack, [package]), report)
            except (apt.AptFailed, ToolMissing) as problem:
                problems.append(f"{offer.suite}: {problem}")
    if best is None or problems:
        raise apt.AptFailed("; ".join(problems))
    return best


def admin_tool(name: str) -> Tool:
    """Returns the `Tool` that finds or downloads the `etcdctl` or `etcdutl` binary."""
    return Tool(
        packages=("etcd-client" if name == "etcdctl" else "etcd-server",),
        inside=f"usr/bin/{name}",
        check=partial(version_of, argument="version"),
        too_old=_OLD_SUITES,
        variable=f"KESSAI_{name.upper()}",
        requirement=f"{name} {_REQUIRED}",
    )


def find_etcdutl(report: Callable[[str], None], recorded: Path | None = None) -> Path:
    """Find etcdutl, preferably of the cluster's series. Raises `ToolMissing`.

    Without `KESSAI_ETCDUTL`, look beside `KESSAI_ETCD`, the `recorded` etcd and the Debian
    package's, and then as for any tool.
    """
    tool = admin_tool("etcdutl")
    servers = filter(None, (_SERVER.override(), recorded, Path("/usr/lib/kessai/bin/etcd")))
    beside = (server.with_name("etcdutl") for server in servers)
    return tool.override() or next(filter(Path.exists, beside), None) or tool.find(report=report)


def command(
    etcd: Path, topology: Topology, member: EtcdMember, data: Path, *, join: bool = False
) -> list[str]:
    """Builds the command line of an etcd member whose data directory is `data`.

    With `join`, an empty member joins the running cluster instead of bootstrapping a new one.
    The minimum lease etcd grants is one and a half election timeouts, so these are kept well below
    the leader's lease. fsync stays on: a promise granted by etcd must outlive a crash.
    """
    scheme = "https" if topology.secured else "http"
    listen = listen_host(member)

    def urls(addresses: tuple[str, ...]) -> str:
        """Joins addresses into a comma-separated list of URLs."""
        return ",".join(f"{scheme}://{each}" for each in addresses)

    options = {
        "name": member.name,
        "data-dir": data,
        "listen-client-urls": urls(bind_addresses(member.client, member.paths, listen)),
        "advertise-client-urls": urls(path_addresses(member.client, member.paths)),
        "listen-peer-urls": urls(bind_addresses(member.peers, (), listen)),
        "initial-advertise-peer-urls": f"{scheme}://{member.peers}",
        "initial-cluster": initial_cluster(topology, topology.etcd),
        "initial-cluster-token": f"kessai-{topology.cluster}",
        "initial-cluster-state": "existing" if join else "new",
        "heartbeat-interval": 100,
        "election-timeout": 500,
        "auto-compaction-mode": "periodic",
        "auto-compaction-retention": "10m",
        "quota-backend-bytes": 256 * 1024 * 1024,
        "log-level": "warn",
    }  # fmt: skip
    if topology.secured:
        own = Path(topology.tls) / member.name
        for whose in ("", "peer-"):
            options |= {
                f"{whose}cert-file": own / CERTIFICATE,
                f"{whose}key-file": own / CERTIFICATE,
                f"{whose}trusted-ca-file": own / CLUSTER_CA,
                f"{whose}client-cert-auth": "true",
            }
    return [str(etcd), *(f"--{name}={value}" for name, value in options.items())]


def initial_cluster(topology: Topology, members: Iterable[EtcdMember]) -> str:
    """Formats members as the value of etcd's option `--initial-cluster`."""
    scheme = "https" if topology.secured else "http"
    return ",".join(f"{each.name}={scheme}://{each.peers}" for each in members)


def has_data(data: Path) -> bool:
    """Whether an etcd member's data directory has a write-ahead log, and so needs no bootstrap."""
    return (data / "member" / "wal").exists()


def archive_data(data: Path) -> None:
    """Rename a stopped etcd member's files within `data`, so that it starts empty."""
    if (data / "member").exists():
        (data / "member").rename(data / f"member.{time.time_ns()}")


class MemberDataLost(Exception):
    """An empty etcd member must not start, because it has run before and forgotten its votes."""


def members_to_join(topology: Topology, member: EtcdMember) -> tuple[EtcdMember, ...]:
    """Return etcd's members if the empty `member` has been added but not started; else nothing.

    One that joins must name exactly the present members, which are fewer while a lost site rejoins.
    Raises `MemberDataLost`. etcd's own check for that relies on the member ids, which a restore or
    a last-site takeover changes. The member would then bootstrap a second etcd.
    """
    others = [other.client for other in topology.etcd if other != member]
    try:
        listed = EtcdAdmin(others, topology.credentials(), 3.0).members(stale=True)
    except EtcdRequestError:
        return ()
    if member.peers not in listed:
        return ()
    if listed[member.peers].started:
        raise MemberDataLost(
            f"etcd member {member.name} has lost its data, and cannot start until it is replaced: "
            f"see {doc_path('operations/etcd-member-lost.md')}"
        )
    return tuple(each for each in topology.etcd if each.peers in listed)


if __name__ == "__main__":
    try:
        print(find(report=lambda line: print(f"kessai: {line}", file=sys.stderr, flush=True)))
    except ToolMissing as refusal:
        sys.exit(f"kessai: {refusal}")

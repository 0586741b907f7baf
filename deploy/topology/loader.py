"""Finds, reads and validates topology files."""

import glob
import logging
import os
import re
from collections.abc import Container, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec

from deploy.inputs import files, schema
from deploy.inputs.problems import combine
from deploy.inputs.values import InputError, did_you_mean
from deploy.topology import acquirers, derived, external_etcd, rules
from deploy.topology.model import Topology
from node.settings import Limits, Timings

FOLDER: Final = Path(__file__).resolve().parents[1] / "topologies"
DEFAULT: Final = FOLDER / "renewed-3node.toml"

WITH_ACQUIRERS: Final = "+acquirers"
"""The suffix that adds the standard test acquirers to a topology's name or path."""

_DERIVED_NAME: Final = re.compile(
    r"(?P<base>.+)(?P<suffix>\+acquirers|-one-switch|-async|-manual|-one-copy"
    r"|-(?P<copies>[0-9]{1,2})-copies|-(?P<nodes>[1-9][0-9]?)node(?:-both-sites)?)"
)

_SLOW_TIMINGS: Final = Timings(suspicion_ms=500, eviction_ms=1500)
"""Fallback defaults. They were the first release's defaults, so its files keep their timings."""

_EARLIER_BATCHES_UNDER_WAY: Final = 4
"""The default up to 9fc186a, which wrote it into every stored topology."""

_TUNING: Final = ("switching", "operators", "timings", "limits", "rebuild", "retention", "rtt_ms")
"""The keys whose defaults can stand in for an invalid value while the rules are checked."""

_log: Final = logging.getLogger(__name__)


class TopologyError(ValueError):
    """A topology that cannot be used; the message names the file, and what was expected."""


class ThreeSitesError(TopologyError):
    """A topology with three sites, which can be modelled but not run."""


def load(path: Path) -> Topology:
    """Read and check a topology file (docs/topology.md). Raises `TopologyError`."""
    try:
        raw = files.read_toml(path)
        if _drop_obsolete_key(raw):
            _log.warning("%s: switching.move_leader_ms is obsolete and ignored; remove it", path)
        if raw.get("wait_for_other_site") is False:
            _log.warning(
                "%s: wait_for_other_site is ignored, and a site always waits; remove it", path
            )
        with files.naming(path):
            topology = _convert(raw)
            if topology.secured:
                with files.naming("tls"):
                    folder = files.resolve(topology.tls, path.parent)
                topology = msgspec.structs.replace(topology, tls=str(folder))
            if topology.external_etcd:
                with files.naming("external_etcd"):
                    external = external_etcd.normalise(topology.external_etcd, path.parent)
                topology = msgspec.structs.replace(topology, external_etcd=external)
            topology = _resolve_host_files(topology, path.parent)
            links = (acquirers.resolve_files(each, path.parent) for each in topology.acquirers)
            topology = msgspec.structs.replace(topology, acquirers=tuple(links))
    except InputError as problem:
        raise TopologyError(str(problem)) from problem
    timings = fit_defaults(topology.timings, raw.get("timings", ()))
    topology = msgspec.structs.replace(topology, timings=timings)
    check(topology, path)
    for warning in rules.wildcards(topology):
        _log.warning("%s: %s", path, warning)
    return topology


def _convert(raw: dict[str, Any]) -> Topology:
    """Convert a parsed file. Raises `InputError`, which also has the rules that the rest breaks."""
    try:
        return schema.convert(raw, Topology)
    except InputError as problem:
        rest = schema.convert_readable(raw, Topology, _TUNING)
        if rest is None:
            raise
        given = raw.get("timings")
        timings = fit_defaults(rest.timings, given if isinstance(given, dict) else ())
        broken = list(rules.broken(msgspec.structs.replace(rest, timings=timings)))
        if not broken:
            raise
        raise combine([problem, *map(InputError, broken)]) from problem


def _resolve_host_files(topology: Topology, base: Path) -> Topology:
    """Make the paths of the host services' files and of the SSH configuration absolute."""

    def resolve(name: str) -> str:
        """Make a non-empty path absolute, relative to the topology file."""
        return name and str(files.resolve(name, base))

    replace, hosts = msgspec.structs.replace, []
    for host in topology.hosts:
        services = (replace(each, files=tuple(map(resolve, each.files))) for each in host.services)
        hosts.append(replace(host, services=tuple(services)))
    return replace(topology, hosts=tuple(hosts), ssh_config=resolve(topology.ssh_config))


def decode(data: bytes) -> Topology:
    """Decode a `topology.json` stored by any release. Raises `msgspec.MsgspecError`."""
    raw = msgspec.json.decode(data, type=dict[str, object])
    _drop_obsolete_key(raw)
    return msgspec.convert(raw, Topology)


def _drop_obsolete_key(raw: Mapping[str, object]) -> bool:
    """Remove `switching.move_leader_ms`, and return whether it was present."""
    switching = raw.get("switching")
    return isinstance(switching, dict) and switching.pop("move_leader_ms", None) is not None


def fit_defaults(timings: Timings, given: Container[str]) -> Timings:
    """Return `timings` with default failure timeouts lengthened to suit a slow heartbeat.

    The eviction timeout also grows to exceed the suspicion timeout. Keys in `given` are kept.
    """
    suspicion_ms, eviction_ms = timings.suspicion_ms, timings.eviction_ms
    if "suspicion_ms" not in given and suspicion_ms < 3 * timings.heartbeat_ms:
        suspicion_ms = _SLOW_TIMINGS.suspicion_ms
    if "eviction_ms" not in given and eviction_ms <= suspicion_ms:
        eviction_ms = _SLOW_TIMINGS.eviction_ms
    return msgspec.structs.replace(timings, suspicion_ms=suspicion_ms, eviction_ms=eviction_ms)


def inherit_defaults(topology: Topology, stored: Topology) -> Topology:
    """Return `topology` with the old default for in-flight batches, if `stored` still uses it.

    An unedited file then equals what that release stored. A running cluster must keep the value,
    because all of its nodes need the same `batches_under_way` (N3).
    """
    values = (stored.limits.batches_under_way, topology.limits.batches_under_way)
    if values != (_EARLIER_BATCHES_UNDER_WAY, Limits().batches_under_way):
        return topology
    limits = msgspec.structs.replace(topology.limits, batches_under_way=_EARLIER_BATCHES_UNDER_WAY)
    return msgspec.structs.replace(topology, limits=limits)


def find(name: str) -> Topology:
    """Load the built-in topology `name`, or the file at that path. Raises `TopologyError`.

    A suffix derives another topology from it, as in `renewed-3node-async` or
    `legacy-2node+acquirers` (docs/topology.md).
    """
    if topology := _look_up(name):
        return topology
    if name.startswith("majority-"):
        raise TopologyError(
            f"{name}: a majority layout can only be modelled: `kessai availability`"
        )
    known = sorted(each.stem for each in FOLDER.glob("*.toml"))
    hint = did_you_mean(name, known) or f" ({', '.join(known)})"
    raise TopologyError(f"{name}: cannot be read: No such file or built-in topology{hint}")


def is_file_or_built_in(name: str) -> bool:
    """Whether `name` is exactly a path that exists, or a built-in topology's name."""
    return os.path.isfile(FOLDER / f"{name}.toml") or os.path.exists(os.path.expanduser(name))


def _look_up(name: str) -> Topology | None:
    """Return the built-in topology, file or derived topology of this name, in that order."""
    own = os.path.expanduser(name)
    for path in (FOLDER / f"{name}.toml", Path(own), Path(f"{own}.toml")):
        if path.parent == FOLDER and os.path.isfile(path):
            return _load_built_in(path, path.stat().st_mtime_ns)
        if os.path.exists(path):
            return load(path)
    parts = _DERIVED_NAME.fullmatch(name)
    if not parts:
        return None
    base = _look_up(_name_with_size(parts["base"]) if parts["nodes"] else parts["base"])
    if not base:
        return None
    topology = _derive(base, parts)
    check(topology, Path(name))
    return topology


def _name_with_size(stem: str) -> str:
    """Complete a name such as `renewed` to `renewed-3node`, if there is such a topology.

    Raises `TopologyError` if there are several.
    """
    for prefix in (str(FOLDER / stem), os.path.expanduser(stem)):
        found = sorted(glob.glob(f"{glob.escape(prefix)}-[1-9]node.toml"))
        if len(found) > 1:
            raise TopologyError(f"{stem}: may be {' or '.join(found)}; add the suffix to one")
        if found:
            return found[0]
    return stem


def _derive(base: Topology, parts: re.Match[str]) -> Topology:
    """Apply the suffix of a `_DERIVED_NAME`. Raises `TopologyError`."""
    suffix = parts["suffix"]
    if parts["nodes"]:
        return derived.resized(parts["base"], base, int(parts["nodes"]))[1]
    if parts["copies"] or suffix == "-one-copy":
        return msgspec.structs.replace(base, copies_min=int(parts["copies"] or 1))
    if suffix == WITH_ACQUIRERS:
        return with_test_acquirers(base)
    if suffix == "-one-switch":
        return derived.with_one_switch(base)
    if len(base.sites) == 1:
        raise TopologyError(f"{parts.string}: {parts['base']} has no standby site")
    if suffix == "-async":
        return derived.with_standby_of(base, find(derived.OLD_SYSTEM))
    return derived.with_manual_failover(base)


@cache
def _load_built_in(path: Path, modified_ns: int) -> Topology:
    """Load a built-in topology once per version of its file. Every drill names one."""
    return load(path)


def with_test_acquirers(
    topology: Topology, test_acquirers: Sequence[acquirers.Acquirer] = ()
) -> Topology:
    """Return a copy with these acquirers instead of its own; by default `standard_acquirers()`."""
    chosen = tuple(test_acquirers) or acquirers.standard_acquirers()
    return msgspec.structs.replace(topology, acquirers=chosen)


def check(topology: Topology, path: Path) -> None:
    """Raise `TopologyError`, prefixed with `path`, for the rules that `topology` violates."""
    problems = [InputError(f"{path}: {expected}") for expected in rules.broken(topology)]
    if problems:
        cause = combine(problems)
        error = ThreeSitesError if len(topology.sites) == 3 else TopologyError
        raise error(str(cause)) from cause

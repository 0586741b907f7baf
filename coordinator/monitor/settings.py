"""A coordinator's settings file: its location, the nodes to probe and the failover policy."""

from enum import StrEnum
from pathlib import Path
from typing import ClassVar

import msgspec

from coordinator.etcd.external import ExternalEtcd
from coordinator.records import Keys, RecordError
from coordinator.runtime.settings import Positive, SettingsError, read


class Mode(StrEnum):
    """What coordinators do when a majority finds the active site unavailable."""

    AUTOMATIC = "automatic"
    MANUAL = "manual"  # they propose the switch to the operator
    OBSERVE_ONLY = "observe-only"  # they record the switch that they would have made


class Switching(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The mode and timeouts of site failover, in milliseconds."""

    mode: Mode = Mode.AUTOMATIC
    """When two coordinators see the [active site down](operations/active-site-lost.md), `automatic`
    fails over, `manual` proposes it in an alarm, and `observe-only` records an event."""
    probe_ms: Positive = 250
    """Interval between probes of a node."""
    probe_deadline_ms: Positive = 500
    """Timeout of a probe. A node that does not respond has half of this time to accept a
    connection."""
    agree_ms: Positive = 400
    """How long the active site must be unavailable from two locations before a site failover. For a
    site that hangs, the wait is twice as long."""
    fresh_ms: Positive = 1500
    """Maximum age of a coordinator's report. At least `probe_ms` + `probe_deadline_ms`."""


class MonitoredNode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node that a coordinator probes at its payment address, `terminals`.

    `paths` lists the host's other IP addresses, each behind its own network switch, with the same
    port.
    """

    node: str
    site: str
    terminals: str
    paths: tuple[str, ...] = ()


class CoordinatorSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One coordinator's settings. `place` is its failure domain: a site or the witness."""

    OMIT_IF_DEFAULT: ClassVar = ("external_etcd",)

    cluster: str
    name: str
    place: str
    etcd: tuple[str, ...]
    nodes: tuple[MonitoredNode, ...]
    switching: Switching = Switching()
    etcd_deadline_ms: int = 800
    tls: str = ""  # the folder of its certificate (coordinator/tls)
    external_etcd: ExternalEtcd | None = None


def load(path: Path) -> CoordinatorSettings:
    """Read and validate the coordinator's settings file.

    Raises `SettingsError` saying what is wrong and where.
    """
    settings = read(path, CoordinatorSettings)
    try:
        keys = Keys(settings.cluster)
        keys.report(settings.place)
        keys.event(0, settings.name, "0")
    except RecordError as problem:
        raise SettingsError(f"{path}: {problem}") from problem
    if not settings.etcd:
        raise SettingsError(f"{path}: `etcd` must list at least one endpoint")
    if not settings.nodes:
        raise SettingsError(f"{path}: `nodes` must list at least one node")
    return settings

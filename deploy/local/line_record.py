"""Which cluster may use the line to a real acquirer.

A ledger's queue holds reversals and refunds that move real money, so two kinds of ledger need the
operator's consent to reach a real acquirer: a restored copy, whose original may still serve, and
one that has queued test payments under the acquirer's name. The cluster's directory records both.
"""

from pathlib import Path
from typing import Final

import msgspec

from deploy.clusters import ClusterError
from deploy.local.folder import Folder
from deploy.topology import Topology
from deploy.topology.acquirers import SERVICES

ALLOW_FLAG: Final = "--allow-real-acquirers"

_FORMAT: Final = 1


class LineRecord(msgspec.Struct, frozen=True):
    """The names of the real and the test acquirers that a ledger has used.

    `is_copy` marks a restored ledger that the operator has not declared to replace its original.
    """

    real: frozenset[str] = frozenset()
    tested: frozenset[str] = frozenset()
    is_copy: bool = False
    format: int = _FORMAT

    def check(self, topology: Topology, *, is_allowed: bool) -> None:
        """Raise `ClusterError` if this ledger's queue would reach the wrong acquirer, or none."""
        cluster = topology.cluster
        for each in topology.simulated_acquirers:
            if each.name in self.real:
                raise ClusterError(
                    f"the ledger of {cluster} uses the real acquirer {each.name}, whose queued "
                    "refunds and reversals a test acquirer of that name would consume: give the "
                    "test cluster another name"
                )
        has_lost_lines = bool(self.real) and not topology.acquirers
        if has_lost_lines and set(topology.without_acquirer) != set(SERVICES):
            raise ClusterError(
                f"the ledger of {cluster} has used the real acquirer "
                f"{', '.join(sorted(self.real))}, but this topology has none, so nobody would "
                "charge its card payments. Put the acquirer back. If you charge them in another "
                f"way, list {', '.join(SERVICES)} in `without_acquirer`"
            )
        if is_allowed:
            return
        for name in topology.real_acquirers:
            if name not in self.real and self.is_copy:
                raise ClusterError(
                    f"the ledger of {cluster} is a restored copy, which would reverse the payments "
                    f"that were pending in its backup at the real acquirer {name}. If the original "
                    f"cluster is gone for good, run `kessai up {ALLOW_FLAG}`"
                )
            if name not in self.real and name in self.tested:
                raise ClusterError(
                    f"the ledger of {cluster} has test payments of {name}, whose refunds and "
                    f"reversals would now reach the real acquirer. Give the real one another name "
                    f"or a new cluster, or run `kessai up {ALLOW_FLAG}`"
                )

    def using(self, topology: Topology) -> LineRecord:
        """Return the record after the ledger has started with a topology that passed `check`."""
        real = frozenset(topology.real_acquirers)
        tested = self.tested | {each.name for each in topology.simulated_acquirers}
        return LineRecord(self.real | real, tested - real, self.is_copy and not real)


class LineRecordFile:
    """Stores a cluster's `LineRecord` beside its id. Methods raise `ClusterError`."""

    def __init__(self, root: Path, topology: Topology) -> None:
        self._folder = Folder(root)
        self._is_on_hosts = bool(topology.hosts)
        self.path = self._folder.identity / f"{'hosts-' if self._is_on_hosts else ''}acquirers.json"

    def read(self) -> LineRecord:
        """Return the record. Without the file, a local cluster's last topology stands in for it."""
        try:
            record = msgspec.json.decode(self.path.read_bytes(), type=LineRecord)
        except FileNotFoundError:
            stored = None if self._is_on_hosts else self._folder.stored_topology()
            return LineRecord().using(stored) if stored else LineRecord()
        except (OSError, msgspec.MsgspecError) as problem:
            raise ClusterError(f"cannot read {self.path}: {problem}") from problem
        if record.format != _FORMAT:
            raise ClusterError(f"{self.path} has format {record.format}: upgrade Kessai")
        return record

    def write(self, record: LineRecord) -> None:
        """Replace the record."""
        try:
            self._folder.write(self.path, msgspec.json.encode(record, order="sorted"))
        except OSError as problem:
            raise ClusterError(f"cannot write {self.path}: {problem.strerror}") from problem

"""Remembers which etcd binary a cluster runs, so that no later command goes back silently."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from coordinator.runtime.atomic_files import write_atomically
from coordinator.runtime.settings import SettingsError, dump, read
from deploy.clusters import ClusterError
from deploy.local import etcd
from deploy.local.tools.tool import ToolMissing
from deploy.operations.etcd_steps import step_error, step_warning


class EtcdBinary(msgspec.Struct, frozen=True):
    """The path of an etcd binary, and the version that it had when it was chosen."""

    path: str
    version: str
    format: Literal[1] = 1

    @classmethod
    def at(cls, path: Path) -> EtcdBinary:
        """Describe the binary at `path`. Raises `ToolMissing`."""
        return cls(str(path), etcd.version(path))


class EtcdRecord:
    """The file that names a cluster's etcd binary. Call `choose`, and `save` once it is used.

    `report` receives progress messages and warnings.
    """

    def __init__(self, file: Path, report: Callable[[str], None]) -> None:
        self._file = file
        self._report = report
        self._former: EtcdBinary | None = None
        self._chosen: EtcdBinary | None = None

    def choose(self, *, must_fit: bool, running: Path | None = None) -> Path:
        """Return `KESSAI_ETCD`, or else the recorded binary or a later patch release of it.

        `running` is the binary of a running member, which stands in for a missing record. With
        `must_fit`, raises `ClusterError` if the choice cannot use the former binary's data.
        """
        former = self._read()
        if former is None and running is not None:
            with suppress(ToolMissing):
                former = EtcdBinary.at(running)
        path = etcd.find(report=self._report, former=Path(former.path) if former else None)
        chosen = EtcdBinary.at(path)
        if must_fit and former and (error := step_error(former.version, chosen.version)):
            raise ClusterError(
                f"{error}. The cluster last ran {former.path}: set KESSAI_ETCD to a binary of that "
                f"series. If etcd's data already suits {path}, delete {self._file}"
            )
        self._former, self._chosen = former, chosen
        return path

    def save(self) -> None:
        """Record the chosen binary, if any, and report a new version. Raises `ClusterError`."""
        former, chosen = self._former, self._chosen
        if chosen is None:
            return
        if chosen != self._read():
            try:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                write_atomically(self._file, dump(chosen))
            except OSError as problem:
                raise ClusterError(f"cannot write {self._file}: {problem.strerror}") from problem
        if former and former.version != chosen.version:
            change = f"etcd moves from {former.version} to {chosen.version}"
            self._report(
                f"{step_warning(former.version, chosen.version) or change}: "
                f"{chosen.path} replaces {former.path}"
            )
        self._former = chosen

    def find_etcdutl(self) -> Path:
        """Find the etcdutl that belongs to the recorded binary. Raises `ToolMissing`."""
        try:
            recorded = self._read()
        except ClusterError as problem:  # which must not stop a takeover
            self._report(f"Warning: {problem}")
            recorded = None
        return etcd.find_etcdutl(self._report, Path(recorded.path) if recorded else None)

    def _read(self) -> EtcdBinary | None:
        """Read the record; None if there is none. Raises `ClusterError` if it is unreadable."""
        if not self._file.exists():
            return None
        try:
            return read(self._file, EtcdBinary)
        except SettingsError as problem:
            raise ClusterError(
                f"{problem}; delete that file, and set KESSAI_ETCD if the cluster has its own etcd"
            ) from problem

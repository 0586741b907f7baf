"""Writes the files from which a node reads its slow-disk and clock faults (node/drill_faults.py).

The host's own clock and disks are never touched.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.hosts.agent.system import AgentError, Manifest

_FOLDER: Final = Path("/run/kessai-node-faults")


@dataclass(frozen=True, slots=True)
class NodeFault:
    """A kind of fault that a node applies to itself, and the range of its one value."""

    kind: str
    unit: str
    lowest: int
    highest: int

    def name_for(self, node: str) -> str:
        """Returns the name under which this fault on `node` is recorded and repaired."""
        return f"{self.kind.upper()}-{node}"

    def check_value(self, value: int) -> None:
        """Raises `AgentError` if the value is out of range."""
        if not self.lowest <= value <= self.highest:
            raise AgentError(
                f"a {self.kind} fault on hosts takes {self.lowest} to {self.highest} {self.unit}, "
                f"not {value}"
            )

    def write(self, node: str, value: int) -> int:
        """Replaces the node's fault file atomically, and returns its mtime in nanoseconds."""
        _FOLDER.mkdir(exist_ok=True)
        _FOLDER.chmod(0o755)  # whatever the umask: the node is not root
        part = _FOLDER / ".part"
        part.write_text(str(value))
        part.chmod(0o644)
        return part.replace(_FOLDER / f"{node}.{self.kind}").stat().st_mtime_ns

    def delete(self, node: str) -> None:
        """Deletes the node's fault file, which ends the fault."""
        (_FOLDER / f"{node}.{self.kind}").unlink(missing_ok=True)


DISK: Final = NodeFault("disk", "ms", 0, 60_000)
CLOCK: Final = NodeFault("clock", "s", -86_400, 86_400)
BY_KIND: Final = {each.kind: each for each in (DISK, CLOCK)}


def possible_faults(manifest: Manifest) -> dict[str, tuple[NodeFault, str]]:
    """Returns every disk or clock fault injectable on this host, as name -> (fault, node).

    It includes those of a node that was removed from the host while it had a fault.
    """
    nodes = [name for name, kind in manifest.kinds.items() if kind == "node"]
    nodes += [path.stem for kind in BY_KIND for path in _FOLDER.glob(f"*.{kind}")]
    return {fault.name_for(node): (fault, node) for fault in BY_KIND.values() for node in nodes}

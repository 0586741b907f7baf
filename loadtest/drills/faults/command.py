"""The fault of a user's own system."""

from deploy.topology import Topology
from loadtest.drills.faults import Fault


class Command(Fault, frozen=True, tag="command"):
    """Run the commands that the file of `--system` lists in `faults` under the name `target`."""

    words = ("{}", "{}")
    target_kinds = ()

    def unsupported(self, topology: Topology) -> str:
        """Return why no Kessai cluster supports this fault."""
        return "needs `kessai drill run --system FILE`"

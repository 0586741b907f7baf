"""Cluster methods that the first release's documentation used."""

from __future__ import annotations

from deploy.clusters.interface import Cluster


class DeprecatedMethods(Cluster):
    """Forwards the old method names to the current ones."""

    def terminal_endpoints(self) -> dict[str, str]:
        """Use `topology.terminal_endpoints`."""
        return dict(self.topology.terminal_endpoints)

    def pause_node(self, name: str) -> None:
        """Use `pause([name])`."""
        self.pause([name])

    def resume_node(self, name: str) -> None:
        """Use `resume([name])`."""
        self.resume([name])

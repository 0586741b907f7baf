"""Where a command reaches a node."""

from dataclasses import dataclass

lazy from coordinator.tls.connections import Credentials

# A dataclass evaluates its annotations, which would resolve the lazy import. An alias defers that.
type _Credentials = Credentials


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A node's control address (`host:port`) and the client credentials to use there."""

    address: str
    tls: _Credentials | None = None

    def __str__(self) -> str:
        return self.address

"""The `[postgres]` table of a topology, which selects the PostgreSQL engine (docs/engines.md)."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, Literal
from urllib.parse import unquote

import msgspec

from coordinator.runtime.addresses import join_address, split_address
from coordinator.runtime.settings import Positive
from deploy.inputs.values import InputError

LOCAL_ROLE: Final = "kessai"
"""The unprivileged role, and its database, in a local Patroni cluster."""

_POSTGRES_ABOVE: Final = 500
_PATRONI_ABOVE: Final = 600
_PASSWORD: Final = re.compile(r"password\s*=|://[^/@]*:[^@]*@", re.IGNORECASE)
_DSN: Final = 'a libpq connection string, such as "service=kessai" or "postgresql://host/kessai"'


def _parse_dsn(text: str) -> str:
    """Parse a PostgreSQL connection string.

    Errors never quote the text, which may hold a password.
    """
    dsn = text.strip()
    if _PASSWORD.search(dsn) or "password=" in unquote(dsn):
        raise InputError(
            "must not contain a password, because topologies are copied into evidence; "
            "use a password file (passfile=PATH) or a client certificate"
        )
    if "\0" in dsn or not re.match(r"postgres(ql)?://|[a-z_]+\s*=", dsn):
        raise InputError(f"expected {_DSN}; omit the key for a local database")
    return dsn


class Patroni(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings of a local Patroni cluster. The default timings are the lowest that it accepts."""

    ttl_s: Annotated[int, msgspec.Meta(ge=20)] = 20
    """Patroni's `ttl`. At least 20, and at least `loop_wait_s` plus twice `retry_timeout_s`."""
    loop_wait_s: Positive = 1
    """Patroni's `loop_wait`."""
    retry_timeout_s: Annotated[int, msgspec.Meta(ge=3)] = 3
    """Patroni's `retry_timeout`. At least 3."""
    parameters: dict[str, str | int | float | bool] = {}
    """PostgreSQL settings, such as `{ shared_buffers = "2GB" }`."""
    passfile: str = ""
    """The database's password file. Kessai sets it. Default: generated."""

    def __post_init__(self) -> None:
        """Reject timeouts under which Patroni's leader lease could expire between renewals."""
        if self.loop_wait_s + 2 * self.retry_timeout_s > self.ttl_s:
            raise ValueError("expected ttl_s of at least loop_wait_s + 2 * retry_timeout_s")

    def __hash__(self) -> int:
        """Leave out the `parameters`, which are a dictionary, so that a topology can be a key."""
        return hash((self.ttl_s, self.loop_wait_s, self.retry_timeout_s, self.passfile))


class Postgres(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The user's database or, without `dsn`, a Patroni cluster with a server beside each node."""

    OMIT_IF_DEFAULT: ClassVar = ("dsn", "patroni")

    dsn: Annotated[str, msgspec.Meta(description=_DSN, extra={"parse": _parse_dsn})] = ""
    """A libpq connection string without a password. If omitted, Kessai runs PostgreSQL and Patroni
    beside each node, on its `peers` port plus 500 and 600."""
    durability: Literal["checked", "provider"] = "checked"
    """With `"checked"`, nodes serve only while commits reach `copies_min` servers. `"provider"` is
    for a service that replicates below PostgreSQL."""
    timeout_ms: Positive = 3000
    """Deadline of one transaction."""
    patroni: Patroni = Patroni()


@dataclass(frozen=True, slots=True)
class DatabaseServer:
    """The addresses of PostgreSQL and of Patroni's REST API on the host of the node `name`."""

    name: str
    postgres: str
    api: str

    @classmethod
    def beside(cls, node: str, peers: str) -> DatabaseServer:
        """Build the PostgreSQL server for a node's host, with ports offset from `peers`."""
        host, port = split_address(peers)
        above = (_POSTGRES_ABOVE, _PATRONI_ABOVE)
        return cls(node, *(join_address(host, port + each) for each in above))

    def addresses(self) -> tuple[tuple[str, str], ...]:
        """Return the server's addresses as (label, address) pairs, for validation messages."""
        return (f"PostgreSQL of {self.name}", self.postgres), (f"Patroni of {self.name}", self.api)


def format_dsn(options: Mapping[str, object]) -> str:
    """Format a libpq connection string without psycopg, which reading a topology must not need."""
    escaped = {key: re.sub(r"(['\\])", r"\\\1", str(value)) for key, value in options.items()}
    return " ".join(f"{key}='{value}'" for key, value in escaped.items())

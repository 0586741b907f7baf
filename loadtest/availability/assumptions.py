"""The assumptions file: failure rates, repair times, maintenance and operator response.

It also holds the targets and prices by which a review judges its designs.
"""

import unicodedata
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from deploy.inputs import files, schema
from deploy.inputs.problems import Problems
from deploy.inputs.values import InputError, closest, parse_amount, quote

DEFAULTS: Final = Path(__file__).with_name("assumptions.toml")
YEAR_S: Final = 365.25 * 86_400
MEAN_RATE: Final = "traffic.payments_per_s"
MISSING_SHARE: Final = "reduced_service.share"
NETWORK_FAILOVER: Final = "operators.network_failures"
"""The one input that is a yes (1) or a no (0). It comes from the topology."""
_MAX_CURRENCY_CHARS: Final = 8

_Mean = Annotated[float, msgspec.Meta(ge=1, le=YEAR_S)]
_Pause = Annotated[float, msgspec.Meta(ge=0, le=3600)]
_Limit = Annotated[float, msgspec.Meta(ge=0)]
_Yen = Annotated[int, msgspec.Meta(ge=0, extra={"parse": parse_amount})]
_Percent = Annotated[
    float, msgspec.Meta(ge=50, le=100, extra={"parse": lambda text: text.rstrip(" %％")})
]


class _AssumptionTable(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of the TOML tables in an assumptions file."""

    measured: str = ""  # the source of the values; empty if they are assumed


class _Traffic(_AssumptionTable, frozen=True):
    """The `[traffic]` assumptions: the payment rate."""

    payments_per_s: Annotated[float, msgspec.Meta(gt=0)]


class _Operator(_AssumptionTable, frozen=True):
    """The `[operator]` assumptions: how quickly operators respond."""

    response_s: _Mean


class _Backup(_AssumptionTable, frozen=True):
    duration_s: _Mean


class _Event(_AssumptionTable, frozen=True):
    """The assumed frequency of one kind of event."""

    per_year: Annotated[float, msgspec.Meta(ge=0, le=1000)]


class _Outage(_Event, frozen=True):
    """The assumed frequency and duration of one kind of outage."""

    duration_s: _Mean


class _Failover(_AssumptionTable, frozen=True):
    """The `[failover]` assumptions: downtime per kind of failover."""

    leader_s: _Pause
    follower_s: _Pause
    handover_s: _Pause
    switch_s: _Pause
    site_s: _Pause
    standby_s: _Pause


class _Disk(_AssumptionTable, frozen=True):
    share: Annotated[float, msgspec.Meta(ge=0, le=1)]


class _ReducedService(_AssumptionTable, frozen=True):
    share: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None


class _Ledger(_AssumptionTable, frozen=True):
    """The `[ledger]` assumptions: its size, and how fast and how often it is copied to a server."""

    records: Annotated[float, msgspec.Meta(ge=0, le=1e15)]
    days_online: Annotated[float, msgspec.Meta(ge=0, le=36_525)]
    bytes_per_record: Annotated[float, msgspec.Meta(ge=1, le=1e6)]
    rebuild_bytes_per_s: Annotated[float, msgspec.Meta(ge=1)]
    rebuild_share: Annotated[float, msgspec.Meta(ge=0, le=1)]


class _OldServers(_AssumptionTable, frozen=True):
    failure_ratio: Annotated[float, msgspec.Meta(ge=1, le=100)]


class _Silent(_AssumptionTable, frozen=True):
    share: Annotated[float, msgspec.Meta(ge=0, le=1)]
    leader_s: _Pause
    site_s: _Pause


class Targets(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a centre requires of a design. None means no requirement."""

    rto_s: _Limit | None = None
    rpo_s: _Limit | None = None
    availability_percent: _Percent | None = None
    p99_ms: _Limit | None = None
    overlapping_failures: bool = True
    max_downtime_ms: _Limit | msgspec.UnsetType = msgspec.UNSET
    peak_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None

    def __post_init__(self) -> None:
        schema.move_alias(self, "max_downtime_ms", "rto_s", divisor=1000)

    @property
    def is_set(self) -> bool:
        """Whether anything is required."""
        limits = (self.rto_s, self.rpo_s, self.availability_percent, self.p99_ms, self.peak_per_s)
        return any(each is not None for each in limits)


class Prices(_AssumptionTable, frozen=True):
    """Yearly prices in the currency of `Business`. None means unknown."""

    server: _Yen | None = None
    switch: _Yen | None = None
    site: _Yen | None = None
    link: _Yen | None = None
    witness: _Yen | None = None

    def by_item(self) -> dict[str, int]:
        """Return the prices that are known."""
        return {
            key: yen for key, yen in msgspec.structs.asdict(self).items() if isinstance(yen, int)
        }


class Business(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What an outage costs a centre, and the design from which its gains are counted."""

    currency: str = "JPY"
    downtime_per_hour: _Yen | None = None
    lost_payment: _Yen | None = None
    old_system: str = ""

    def __post_init__(self) -> None:
        is_name = all(
            each.isalpha() or unicodedata.category(each) == "Sc" for each in self.currency
        )
        if not (is_name and 0 < len(self.currency) <= _MAX_CURRENCY_CHARS):
            raise ValueError(
                f"currency: expected a code or symbol, such as USD or €, not {quote(self.currency)}"
            )

    @property
    def has_costs(self) -> bool:
        """Whether downtime or a lost payment has a cost, so that a gain can be given in money."""
        return self.downtime_per_hour is not None or self.lost_payment is not None


class Input(msgspec.Struct, frozen=True):
    """One number that the model uses. `source` says where a measured one comes from.

    An `estimated` one was measured on a similar topology, or at another round trip.
    """

    value: float
    measured: bool = False
    source: str = ""
    estimated: bool = False


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The tables of assumptions.toml, which describes them."""

    topology: dict[str, dict[str, Any]]
    traffic: _Traffic
    operator: _Operator
    reduced_service: _ReducedService
    backup: _Backup
    node: _Outage
    disk: _Disk
    ledger: _Ledger
    old_servers: _OldServers
    etcd: _Outage
    switch: _Outage
    link: _Outage
    rack: _Event
    site: _Outage
    disaster: _Outage
    software: _Outage
    maintenance: _Outage
    standby_maintenance: _Outage
    planned_stop: _Outage
    silent: _Silent
    failover: _Failover
    targets: Targets = Targets()
    prices: Prices = Prices()
    business: Business = Business()


KEYS: Final = _File.__struct_fields__
TABLES: Final = tuple(
    name for name in KEYS if name not in ("topology", "targets", "prices", "business")
)
"""The inputs of the yearly model."""

_OVERRIDABLE: Final = (*TABLES, "prices")


class Assumptions(_File, frozen=True):
    """A user's tables, completed with the built-in values."""

    sources: dict[str, str] = {}  # by dotted key, for the values that the user measured

    def inputs(self) -> dict[str, Input]:
        """Return each assumed value by its dotted key, such as `node.per_year`.

        A default is never labelled as measured. The `ledger` keys, with the derived
        `ledger.rebuild_s`, are there only if the ledger's size is given.
        """
        found, rebuild_s = {}, self.rebuild_s
        for name in TABLES:
            if name == "ledger" and not rebuild_s:
                continue
            for key, value in msgspec.structs.asdict(getattr(self, name)).items():
                if key != "measured" and value is not None:
                    source = self.sources.get(f"{name}.{key}", "")
                    found[f"{name}.{key}"] = Input(value, bool(source), source)
        return found | ({"ledger.rebuild_s": Input(rebuild_s)} if rebuild_s else {})

    @property
    def rebuild_s(self) -> float:
        """The time to copy the ledger to one server; 0 if its size is not given."""
        ledger = self.ledger
        records = ledger.records or ledger.days_online * 86_400 * self.traffic.payments_per_s
        return records * ledger.bytes_per_record / ledger.rebuild_bytes_per_s

    def for_topologies(self, *names: str) -> Assumptions:
        """Return the failure assumptions with some topologies' overrides applied.

        Raises `InputError`.
        """
        result = self
        for name in names:
            result = result.with_tables(self.topology.get(name, {}), f"topology.{name}.")
        return result

    def old_server_rate(self, old_system: Assumptions) -> Input:
        """Return the yearly failure rate to assume for the legacy system's servers.

        That is the old system's rate if it is higher than this one, and otherwise this one times
        `old_servers.failure_ratio`.
        """
        if old_system.node.per_year > self.node.per_year:
            return old_system.inputs()["node.per_year"]
        return Input(self.node.per_year * self.old_servers.failure_ratio)

    def with_server_rate(self, per_year: Input) -> Assumptions:
        """Return a copy of the assumptions with another yearly server failure rate."""
        node = msgspec.structs.replace(self.node, per_year=per_year.value)
        sources = self.sources | {"node.per_year": per_year.source}
        return msgspec.structs.replace(self, node=node, sources=sources)

    def with_share_of(self, other: Assumptions) -> Assumptions:
        """Return a copy of the assumptions with the `[reduced_service]` of others."""
        sources = self.sources | {MISSING_SHARE: other.sources.get(MISSING_SHARE, "")}
        return msgspec.structs.replace(self, reduced_service=other.reduced_service, sources=sources)

    def with_tables(self, tables: dict[str, Any], prefix: str = "") -> Assumptions:
        """Return a copy of the failure assumptions with values overridden from TOML.

        Raises `InputError`.
        """
        changed, sources = {}, dict(self.sources)
        problems = Problems()
        for name, given in tables.items():
            if name not in _OVERRIDABLE:
                problems.add(schema.unknown_key(prefix.rstrip("."), name, _OVERRIDABLE))
                continue
            current = getattr(self, name)
            kept = msgspec.structs.asdict(current) | {"measured": ""}
            merged = kept | given if isinstance(given, dict) else given
            try:
                changed[name] = table = schema.convert(merged, type(current), prefix + name)
                sources |= {f"{name}.{key}": table.measured for key in given}
            except InputError as problem:
                problems.add(problem)
                table = schema.convert_readable(merged, type(current))
            with problems.catching():
                _check_time_down(table, prefix + name)
                _check_mean_rate(table, prefix + name, self.targets.peak_per_s)
        problems.raise_if_any()
        return msgspec.structs.replace(self, **changed, sources=sources)


def _check_time_down(table: _AssumptionTable | None, key: str) -> None:
    """Raise `InputError` if a component's assumed outages add up to a year or more per year."""
    if isinstance(table, _Outage) and table.per_year * table.duration_s >= YEAR_S:
        days = table.per_year * table.duration_s / 86_400
        raise schema.InvalidKeyError(
            f"{key}: per_year times duration_s must be less than a year, not {days:,.0f} days", key
        )


def _check_mean_rate(table: _AssumptionTable | None, key: str, peak_per_s: float | None) -> None:
    """Raise `InputError` if a mean rate of payments is above the centre's peak."""
    if isinstance(table, _Traffic) and peak_per_s and table.payments_per_s > peak_per_s:
        raise schema.InvalidKeyError(
            f"{key}.payments_per_s: a mean of {table.payments_per_s:g} is above "
            f"targets.peak_per_s, which is {peak_per_s:g}",
            f"{key}.payments_per_s",
        )


def load_assumptions(path: Path | None = None) -> Assumptions:
    """The built-in assumptions, overridden by the file at `path`. Raises `InputError`.

    The built-in mean rate of payments is lowered to the file's peak, if that is below it.
    """
    defaults = files.read_toml(DEFAULTS)
    with files.checking_toml(path) if path else nullcontext(dict[str, Any]()) as given:
        if path and not given:
            raise InputError("holds no assumptions; see `kessai availability --template`")
        problems = Problems()
        valid: dict[str, Any] = {"topology": {}} | defaults
        for name in [name for name in given if name not in KEYS]:
            problems.add(schema.unknown_key("", name, KEYS))
            given.setdefault(closest(name, KEYS) or name, given[name])  # check it as that table
        for name in (name for name in given if name in KEYS and name not in TABLES):
            with problems.catching():  # one at a time, so that the others can still be checked
                schema.convert(valid | {name: given[name]}, _File)
                valid[name] = given[name]
        if isinstance(given.get("topology"), dict):
            overrides = given["topology"].items()
            valid["topology"] = {name: each for name, each in overrides if isinstance(each, dict)}
        checked = schema.convert(valid, _File)
        if (peak_per_s := checked.targets.peak_per_s) is not None:
            traffic = _Traffic(min(checked.traffic.payments_per_s, peak_per_s))
            checked = msgspec.structs.replace(checked, traffic=traffic)
        tables = {name: table for name, table in given.items() if name in _OVERRIDABLE}
        assumptions = Assumptions(**msgspec.structs.asdict(checked))
        with problems.catching():
            assumptions = assumptions.with_tables(tables)
        for name in assumptions.topology:
            with problems.catching():
                assumptions.for_topologies(name)
        problems.raise_if_any()
    return assumptions

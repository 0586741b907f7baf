"""The assumptions file: failure rates, repair times, maintenance and operator response."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import msgspec

from deploy.inputs import files, schema
from deploy.inputs.values import InputError

DEFAULTS: Final = Path(__file__).with_name("assumptions.toml")
YEAR_S: Final = 365.25 * 86_400

_Mean = Annotated[float, msgspec.Meta(ge=1, le=YEAR_S)]
_Pause = Annotated[float, msgspec.Meta(ge=0, le=3600)]


class _Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    measured: str = ""  # the source of the values; empty if they are assumed


class _Traffic(_Table, frozen=True):
    payments_per_s: Annotated[float, msgspec.Meta(gt=0)]


class _Operator(_Table, frozen=True):
    response_s: _Mean


class _Backup(_Table, frozen=True):
    duration_s: _Mean


class _Event(_Table, frozen=True):
    per_year: Annotated[float, msgspec.Meta(ge=0, le=1000)]


class _Outage(_Event, frozen=True):
    duration_s: _Mean


class _Failover(_Table, frozen=True):
    leader_s: _Pause
    follower_s: _Pause
    handover_s: _Pause
    switch_s: _Pause
    site_s: _Pause
    standby_s: _Pause


class _Silent(_Table, frozen=True):
    share: Annotated[float, msgspec.Meta(ge=0, le=1)]
    leader_s: _Pause
    site_s: _Pause


class Input(msgspec.Struct, frozen=True):
    """One number that the model uses. `source` says where a measured one comes from."""

    value: float
    measured: bool = False
    source: str = ""


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The tables of assumptions.toml, which describes them."""

    traffic: _Traffic
    operator: _Operator
    backup: _Backup
    node: _Outage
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


TABLES: Final = _File.__struct_fields__


class Assumptions(_File, frozen=True):
    """A user's tables, completed with the built-in values."""

    defaulted: frozenset[str] = frozenset()  # keys that the user's file omits

    def inputs(self) -> dict[str, Input]:
        """Every number by its dotted key. A default is never labelled as measured."""
        found = {}
        for name in TABLES:
            table = msgspec.structs.asdict(getattr(self, name))
            measured = table.pop("measured")
            for key, value in table.items():
                source = "" if f"{name}.{key}" in self.defaulted else measured
                found[f"{name}.{key}"] = Input(value, bool(source), source)
        return found


def load_assumptions(path: Path | None = None) -> Assumptions:
    """The built-in assumptions, overridden by the file at `path`. Raises `InputError`."""
    tables = files.read_toml(path) if path else {}
    if path and not tables:
        raise InputError(f"{path} holds no assumptions; see `kessai availability --template`")
    defaulted: list[str] = []
    for name, defaults in files.read_toml(DEFAULTS).items():
        if isinstance(given := tables.get(name, {}), dict):
            tables[name] = defaults | given
            defaulted += (f"{name}.{key}" for key in defaults.keys() - given.keys())
    with files.naming(path or DEFAULTS):
        checked = schema.convert(tables, _File)
        if checked.planned_stop.per_year * checked.planned_stop.duration_s >= YEAR_S:
            raise InputError("planned_stop: per_year times duration_s must be less than a year")
    return Assumptions(**msgspec.structs.asdict(checked), defaulted=frozenset(defaulted))

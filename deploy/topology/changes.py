"""Declares how each topology key changes on an existing cluster, and compares topologies.

`kessai up`, `kessai reconfigure`, the alarm `topology-mismatch` and the table in docs/topology.md
all follow `DECLARED`.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

import msgspec

from deploy.topology.model import Topology


class Applied(Enum):
    """When the edit of a key takes effect."""

    AT_ONCE = auto()  # only commands read it
    AT_RESTART = auto()
    AT_RESTART_OR_BY_RECONFIGURE = auto()
    BY_RECONFIGURE = auto()  # etcd holds the value
    BY_BACKUP_SERVICE = auto()
    AS_INITIAL_VALUE = auto()  # another command changes it later, and the file may follow
    AT_CREATION = auto()

    @property
    def blocks_start(self) -> bool:
        """Whether a start must refuse the edit, because it would ignore it."""
        return self in (Applied.BY_RECONFIGURE, Applied.AT_CREATION)

    @property
    def blocks_reconfigure(self) -> bool:
        """Whether `kessai reconfigure` must refuse the edit, because it cannot apply it."""
        return self in (Applied.AT_RESTART, Applied.AS_INITIAL_VALUE, Applied.AT_CREATION)


@dataclass(frozen=True, slots=True)
class Rule:
    """When some keys take effect, and what an operator does to change them."""

    applied: Applied
    remedy: str


_RESTART: Final = Rule(Applied.AT_RESTART, "restart the cluster with `--topology FILE`")
_RECONFIGURE: Final = "run `kessai reconfigure --to FILE`"

DECLARED: Final[Mapping[Rule, Mapping[str, str]]] = {
    Rule(Applied.AT_ONCE, "pass the edited file to a command"): {
        "": "rtt_ms ssh_config",
        "sites": "switches",
        "hosts": "ssh",
        "operators": "decide_s network_failures",
    },
    _RESTART: {
        "": "tls without_acquirer",
        "sites": "batch_every_ms services",
        "switching": "mode probe_ms probe_deadline_ms agree_ms fresh_ms",
        "timings": "heartbeat_ms suspicion_ms eviction_ms etcd_deadline_ms lease_ms handover_ms "
        "retransmit_ms slow_node_ms slow_site_ms",
        "limits": "waiting_commands batch_commands batches_under_way batch_interval_ms "
        "message_bytes append_bytes entries_in_memory log_keep_entries snapshot_bytes_s "
        "queue_delay_ms scrub_bytes_s stage_timing held_rows test_retention log_keep_absent_s",
        "rebuild": "automatic delay_s max_archives",
        "firewall": "new_connections_per_s exempt",
        "gateways": "name terminals calls_s",
        "acquirers": "name address backup_addresses sign_on_name services brands repeats "
        "remembers_reversals timeout_ms echo_ms reverse_again_ms max_in_flight ca certificate key "
        "server_name unique_trace original_time local_time simulated",
        "acquirers.sites": "name addresses",
        "acquirers.framing": "length_bytes length_encoding length_includes_itself header trailer",
        "acquirers.encoding": "bitmap text numbers",
        "acquirers.fields": "number length prefix encoding value",
        "acquirers.network": "sign_on sign_off echo acknowledged",
        "acquirers.codes": "conditional uncertain repeat nothing_to_reverse duplicate",
        "acquirers.simulation": "latency_ms decline_rate detects_duplicates remembers_reversals",
        "external_etcd": "ca_file cert_file key_file username password_file",
        "postgres": "durability timeout_ms",
        "postgres.patroni": "passfile",
    },
    Rule(Applied.AT_RESTART, f"make sure that the data is there, then {_RESTART.remedy}"): {
        "external_etcd": "endpoints prefix",
        "postgres": "dsn",
    },
    Rule(
        Applied.AT_RESTART,
        f"{_RESTART.remedy}; for a parameter that Patroni controls, such as `max_connections`, "
        "first run `kessai patronictl edit-config`",
    ): {"postgres.patroni": "parameters"},
    Rule(Applied.AT_RESTART_OR_BY_RECONFIGURE, _RECONFIGURE): {
        "sites.nodes": "name terminals peers metrics paths replication listen",
        "etcd": "place client paths listen",
        "coordinators": "name place",
        "hosts": "name programs",
        "hosts.services": "name command certificates files",
    },
    Rule(Applied.BY_RECONFIGURE, _RECONFIGURE): {"": "copies_min", "etcd": "name peers"},
    Rule(Applied.BY_BACKUP_SERVICE, "restart the backup service with the edited file"): {
        "retention": "records_per_s test_calendar"
    },
    Rule(
        Applied.BY_BACKUP_SERVICE,
        f"put the intended days in the file, {_RECONFIGURE} and restart the backup service; "
        "fewer days also need `kessai backup archive set TARGET`",
    ): {"retention": "days"},
    Rule(Applied.AS_INITIAL_VALUE, "run `kessai site switch --to SITE`"): {"": "active_site"},
    Rule(Applied.AS_INITIAL_VALUE, "run `kessai patronictl edit-config`"): {
        "postgres.patroni": "ttl_s loop_wait_s retry_timeout_s"
    },
    Rule(Applied.AT_CREATION, "restore a backup into a new cluster"): {
        "": "cluster",
        "sites": "name",
    },
}
"""The keys of each rule, by table. Adding or removing a table is an edit of its first key."""

RULES: Final = {
    f"{table}.{key}".lstrip("."): rule
    for rule, tables in DECLARED.items()
    for table, keys in tables.items()
    for key in keys.split()
}


def rule_of(key: str, topology: Topology) -> Rule:
    """Return the rule of a dotted key, such as `sites.nodes.peers`, in a cluster of this kind."""
    if key == "copies_min" and topology.postgres:  # each node has it in its settings
        return _RESTART
    if key == "etcd.peers" and len(topology.etcd) == 1:  # nobody connects to it
        return _RESTART
    return RULES[key]


@dataclass(frozen=True, slots=True)
class Edit:
    """A key that has the value `old` in the cluster, and `new` in a file.

    `path` includes the names of list entries, as in `sites.a.nodes.a1.peers`. For an added or
    removed table, one value is that table and the other is None.
    """

    key: str
    path: str
    old: object
    new: object
    rule: Rule

    def __str__(self) -> str:
        if isinstance(self.old, msgspec.Struct):
            return f"the installed topology also has `{self.path}`"
        if isinstance(self.new, msgspec.Struct):
            return f"the installed topology has no `{self.path}`"
        old, new = (msgspec.json.encode(each).decode() for each in (self.old, self.new))
        return f"`{self.path}` is {old}, not {new}"


def find_edits(old: Topology, new: Topology) -> list[Edit]:
    """List every difference between two topologies, except in the order of tables."""

    def compare(before: Any, after: Any, key: str, path: str) -> Iterator[Edit]:
        """Yield the edits in one value, table or list of tables."""
        if before == after:
            return
        sample = before or after
        if isinstance(before, msgspec.Struct) and isinstance(after, msgspec.Struct):
            for name in before.__struct_fields__:
                inner = (f"{outer}.{name}".lstrip(".") for outer in (key, path))
                yield from compare(getattr(before, name), getattr(after, name), *inner)
        elif isinstance(sample, tuple) and isinstance(sample[0], msgspec.Struct):
            before, after = _by_name(before), _by_name(after)
            for name in before | after:
                yield from compare(before.get(name), after.get(name), key, f"{path}.{name}")
        else:
            if isinstance(sample, msgspec.Struct):
                key = f"{key}.{sample.__struct_fields__[0]}"
            yield Edit(key, path, before, after, rule_of(key, new))

    return list(compare(old, new, "", ""))


def _by_name(tables: Iterable[msgspec.Struct]) -> dict[object, msgspec.Struct]:
    """Index a list of tables by their first key, which identifies them."""
    return {getattr(each, each.__struct_fields__[0]): each for each in tables}


def describe_edits(edits: Iterable[Edit]) -> str:
    """Describe the edits on one line, each group followed by its remedy; "" if there are none."""
    groups: dict[str, list[str]] = {}
    for edit in edits:
        groups.setdefault(edit.rule.remedy, []).append(str(edit))
    return "; ".join(
        f"{'; '.join(texts)} (to change that, {remedy})" for remedy, texts in groups.items()
    )

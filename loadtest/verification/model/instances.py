"""Bounded instances of `protocol.pml`, and mutants that show its assertions can fail.

`BUG_S4_SEEN` shows why a leader must confirm that a set change is its own. Seeing the new
configuration C' in etcd is not enough to leave the joint quorum, because a later leader may have
written the same C'. The old leader would then count Acks from before the fence against C' alone,
and commit an entry that its successor dropped. Neither the rule nor the nodes rely on etcd
reporting the leader change first.

`BUG_E2` omits both E2 (b) and T3, because either is enough. After an election, E4 stops other nodes
from changing the configuration. Comparing its revision during the election and reading it
afterwards are therefore equivalent, and are one step in the model. The nodes do both.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final


@dataclass(frozen=True, slots=True)
class Instance:
    """A cluster configuration with bounds small enough for exhaustive model checking.

    `witnesses` are events that must be reachable; otherwise a pass is vacuous.

    `constants` holds the bounds: N replicas, E epochs, LEN log entries, CRASHES, configuration
    CHANGES and READS. It also holds replica bit masks: SITE_A, SITE_B, START (initially in sync),
    AFTER (symmetric to the previous replica) and TOGGLED (may be evicted and admitted).

    `flags` enable optional actions: REPLACES (disk replacement), DROPS (eviction of the whole
    standby), EXCHANGES (any change of the sets of four replicas), SWITCH (site switchover) and
    PROMOTION (promotion with loss).
    """

    name: str
    about: str
    constants: Mapping[str, int]
    flags: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()
    quick: bool = False

    def bounded(self, **constants: int) -> Instance:
        """Return a copy of this Spin model instance with the given size limits replaced."""
        return replace(self, constants={**self.constants, **constants})

    def definitions(self, *bugs: str) -> tuple[str, ...]:
        """Return Spin's -D options for this model instance, enabling the `bugs` macros."""
        constants = (f"-D{name}={value}" for name, value in self.constants.items())
        return (*constants, *(f"-D{flag}" for flag in (*self.flags, *bugs)))


_SECOND: Final = "a second leader commits"
_FENCED: Final = "a fenced leader commits"
_TAKEN: Final = "a leader begins with another's log"
_DROPPED: Final = "a follower drops a suffix that conflicts"
_CRASHED: Final = "a crash loses what was not on disk"
_EVICTED: Final = "a replica is evicted"
_ADMITTED: Final = "a replica is admitted"
_JOINT: Final = "a commit while a set changes"
_CHANGED: Final = "a commit in a changed configuration"
_SWITCHED: Final = "the site is switched"
_FROM_B: Final = "a commit led from the other site"

_TAKEOVER: Final = (_SECOND, _FENCED, _TAKEN, _DROPPED)
_SETS: Final = (*_TAKEOVER, _JOINT, _CHANGED)

# Base configurations with their smallest useful bounds.
_ONE_SITE: Final = {
    "N": 3,
    "E": 2,
    "LEN": 2,
    "CRASHES": 0,
    "CHANGES": 0,
    "READS": 0,
    "COPIES": 2,
    "SITE_A": 0b111,
    "SITE_B": 0,
    "START": 0b111,
    "AFTER": 0b110,
}
_TWO_OF_THREE: Final = {**_ONE_SITE, "START": 0b011, "AFTER": 0b010}
_SPARE: Final = {**_ONE_SITE, "N": 4, "SITE_A": 0b1111}
_TWO_SITES: Final = {
    **_ONE_SITE,
    "N": 4,
    "SITE_A": 0b0011,
    "SITE_B": 0b1100,
    "START": 0b1111,
    "AFTER": 0b1010,
}
_STANDBY_OUT: Final = {
    **_ONE_SITE,
    "SITE_A": 0b001,
    "SITE_B": 0b110,
    "START": 0b001,
    "AFTER": 0b100,
    "COPIES": 1,
    "CHANGES": 1,
    "E": 4,
}

TAKEOVER: Final = Instance(
    "takeover",
    "three replicas in one site; one of them crashes",
    {**_ONE_SITE, "E": 3, "LEN": 3, "CRASHES": 1},
    witnesses=(*_TAKEOVER, _CRASHED),
)
CRASHES: Final = Instance(
    "crashes",
    "three replicas in one site, two crashes",
    {**_ONE_SITE, "LEN": 3, "CRASHES": 2},
    witnesses=(*_TAKEOVER, _CRASHED),
)
RIVALS: Final = Instance(
    "rivals",
    "three replicas with repeated leader changes",
    {**_ONE_SITE, "E": 4, "LEN": 3},
    witnesses=_TAKEOVER,
    quick=True,
)
EVICTION: Final = Instance(
    "eviction",
    "three replicas; one is evicted and admitted again",
    {**_ONE_SITE, "E": 3, "LEN": 3, "CHANGES": 2, "TOGGLED": 0b111},
    witnesses=(*_SETS, _EVICTED, _ADMITTED),
)
EVICTION_CRASH: Final = Instance(
    "eviction-crash",
    "three replicas; one is evicted and admitted again, and one crashes",
    {**_ONE_SITE, "E": 3, "CRASHES": 1, "CHANGES": 2, "TOGGLED": 0b111},
    witnesses=(*_SETS, _EVICTED, _ADMITTED, _CRASHED),
)
ADMISSION: Final = Instance(
    "admission",
    "two replicas are in sync, the third is admitted; one crashes",
    {**_TWO_OF_THREE, "LEN": 3, "CRASHES": 1, "CHANGES": 1, "TOGGLED": 0b100},
    witnesses=(*_SETS, _ADMITTED, _CRASHED),
)
NEW_DISK: Final = Instance(
    "new-disk",
    "three replicas and an empty disk that replaces one of them",
    {**_SPARE, "CHANGES": 2, "TOGGLED": 0b1111},
    flags=("REPLACES",),
    witnesses=(*_SETS, _EVICTED, _ADMITTED),
)
STANDBY: Final = Instance(
    "standby",
    "2+2; the standby is evicted as a whole and readmitted node by node",
    {**_TWO_SITES, "LEN": 3, "CHANGES": 2, "TOGGLED": 0b1100},
    flags=("DROPS",),
    witnesses=(*_SETS, _EVICTED, _ADMITTED),
)
EXCHANGE: Final = Instance(
    "exchange",
    "2+2 without the follower; one change evicts and admits any replicas, or the site is switched",
    {**_TWO_SITES, "START": 0b1101, "AFTER": 0b1000, "E": 3, "CHANGES": 1},
    flags=("EXCHANGES", "SWITCH"),
    witnesses=(*_SETS, _SWITCHED, "a leader without a write quorum evicts and admits at once"),
)
SWITCH: Final = Instance(
    "switch",
    "2+2; the other site becomes active, and may drop the old one or be dropped before",
    {**_TWO_SITES, "E": 3, "CHANGES": 2},
    flags=("DROPS", "SWITCH"),
    witnesses=(*_SETS, _EVICTED, _SWITCHED, _FROM_B),
)
SWITCH_CRASH: Final = Instance(
    "switch-crash",
    "2+2; the site is switched or the standby dropped, and one replica crashes",
    {**_TWO_SITES, "CRASHES": 1, "CHANGES": 1},
    flags=("DROPS", "SWITCH"),
    witnesses=(
        *_SETS,
        _SWITCHED,
        _FROM_B,
        _CRASHED,
        "a change is made when its leader is gone",
    ),
)
READS: Final = Instance(
    "reads",
    "three replicas, two changes, down to one copy; a read must be current",
    {**_ONE_SITE, "CHANGES": 2, "COPIES": 1, "READS": 1, "TOGGLED": 0b111},
    witnesses=(*_SETS, "a read is answered"),
    quick=True,
)
PROMOTION: Final = Instance(
    "promotion",
    "1+2, the standby not in sync; it is promoted with loss",
    {**_STANDBY_OUT, "LEN": 3},
    flags=("PROMOTION",),
    witnesses=(
        _SECOND,
        _FROM_B,
        "a promotion with loss",
        "an acknowledged entry is given up, and listed",
        "a replica that a promotion did not reach must stop",
    ),
)
PROMOTION_2_2: Final = Instance(
    "promotion-2+2",
    "2+2, the standby not in sync; it is promoted with loss while the old leader continues",
    {**_TWO_SITES, "START": 0b0011, "CHANGES": 1, "E": 3},
    flags=("PROMOTION",),
    witnesses=(
        _SECOND,
        _FROM_B,
        "a promotion with loss",
        "an acknowledged entry is given up, and listed",
        "a leader that was given up commits what is listed",
    ),
)

INSTANCES: Final = (
    TAKEOVER,
    CRASHES,
    RIVALS,
    EVICTION,
    EVICTION_CRASH,
    ADMISSION,
    NEW_DISK,
    STANDBY,
    EXCHANGE,
    SWITCH,
    SWITCH_CRASH,
    READS,
    PROMOTION,
    PROMOTION_2_2,
)


def find(name: str) -> Instance:
    """Return the model instance with this name. Raises `KeyError`."""
    return {instance.name: instance for instance in INSTANCES}[name]


@dataclass(frozen=True, slots=True)
class ModelMutant:
    """A deliberate protocol bug in the model, and the assertion that must detect it.

    `macro` enables the bug in `protocol.pml`; `caught_by` must then fail in `instance`.
    """

    macro: str
    about: str
    instance: Instance
    caught_by: str
    quick: bool = False

    @property
    def rule(self) -> str:
        """The name of the protocol rule that this mutant breaks."""
        return self.macro.split("_")[1]


_CRASH: Final = CRASHES.bounded(CRASHES=1, LEN=2)
_TWO: Final = RIVALS.bounded(E=2, LEN=2)
_THREE: Final = RIVALS.bounded(E=3, LEN=3)
_FOUR: Final = RIVALS.bounded(E=4, LEN=4)
_SHORT: Final = RIVALS.bounded(LEN=2)
_NEW_DISK: Final = NEW_DISK.bounded(CHANGES=0)
_EVICT: Final = EVICTION.bounded(CHANGES=1)
_EVICT_FEW: Final = EVICTION.bounded(LEN=2, E=2, CHANGES=1)
_EVICT_AGAIN: Final = EVICTION.bounded(E=2, LEN=3, CHANGES=3)
_ADMIT: Final = ADMISSION.bounded(CRASHES=0)
_SWITCH: Final = SWITCH.bounded(E=2, CHANGES=1)
_PROMOTE: Final = PROMOTION.bounded(LEN=2)
_READ: Final = READS.bounded(CHANGES=0)

MODEL_MUTANTS: Final = (
    ModelMutant("BUG_D2", "acknowledges before the fsync", _CRASH, "agreement", quick=True),
    ModelMutant("BUG_D3", "promises before it is on disk", _CRASH, "fenced_acks"),
    ModelMutant("BUG_D4", "the leader counts itself before its fsync", _CRASH, "durability"),
    ModelMutant("BUG_D6", "a lost disk comes back under its old id", _CRASH, "agreement"),
    ModelMutant(
        "BUG_M1", "acknowledges its own last index, not the match", _THREE, "durability", quick=True
    ),
    ModelMutant("BUG_M1_COMMIT", "commits beyond what matched", _THREE, "agreement"),
    ModelMutant("BUG_M2", "a shorter Append truncates matching entries", _TWO, "truncation"),
    ModelMutant("BUG_T4_SMALL", "a takeover quorum one too small", _TWO, "agreement", quick=True),
    ModelMutant("BUG_T4_OUTSIDE", "promises from outside the set count", _NEW_DISK, "agreement"),
    ModelMutant("BUG_T5", "the longest log is chosen, not the newest", _FOUR, "durability"),
    ModelMutant("BUG_T6", "answers before EpochStart is committed", _READ, "current_read"),
    ModelMutant(
        "BUG_T7", "counts older epochs (Raft's figure 8)", _SHORT, "durability", quick=True
    ),
    ModelMutant("BUG_T8", "a restarted leader resumes its epoch", _CRASH, "truncation"),
    ModelMutant("BUG_E2", "leads with a stale configuration", _EVICT, "fenced_acks"),
    ModelMutant("BUG_E4", "a set change ignores the leader key", _EVICT, "durability"),
    ModelMutant(
        "BUG_E4_REVISION", "a set is changed at an old revision", _EVICT_AGAIN, "durability"
    ),
    ModelMutant("BUG_E5", "a site failover ignores the revision", SWITCH, "durability"),
    ModelMutant("BUG_S1", "a new set is used before etcd stores it", _ADMIT, "agreement"),
    ModelMutant("BUG_S2", "a set changes before it has caught up", _EVICT_FEW, "durability"),
    ModelMutant(
        "BUG_S4", "treats unknown outcomes as failures", _EVICT_FEW, "durability", quick=True
    ),
    ModelMutant("BUG_S4_SEEN", "takes another leader's change for its own", _ADMIT, "agreement"),
    ModelMutant("BUG_X1", "the active site's majority is enough", _SWITCH, "durability"),
    ModelMutant("BUG_X4_FENCE", "promoted without fencing the old site", _PROMOTE, "loss_listed"),
    ModelMutant("BUG_X4_KEY", "a promotion ignores the leader key", _PROMOTE, "loss_listed"),
    ModelMutant("BUG_R1", "an Ack from before a read confirms it", _READ, "current_read"),
    ModelMutant(
        "BUG_R1_JOINT", "a read in a set change skips the new quorum", READS, "current_read"
    ),
)

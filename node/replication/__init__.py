"""The replication core: an epoch-fenced quorum log as a state machine without I/O.

The entry point is `Replica.step(input, now) -> Output`. Rule numbers refer to docs/protocol.md.

- etcd determines the leader (E2: the key's `mod_revision` is the *epoch*) and the in-sync sets (the
  *configuration*). The log determines what is committed.
- `takeover`: an election winner fences the replicas. A takeover quorum intersects every write
  quorum, so one promised log has every acknowledged entry. The winner adopts the most up-to-date
  log, appends EpochStart, and serves once that is committed and applied.
- `leader`, `progress`: the leader appends each batch, sends it in parallel with its own fsync, and
  commits what is durable on a write quorum of both sites. It also confirms linearizable reads,
  changes the in-sync sets (`membership`) and hands over leadership (`transfer`). `slow_nodes`
  decides when a slow node calls for either, and `punctuality` tracks late replicas.
- `follower`: a follower acknowledges entries that match and are durable, installs a snapshot if it
  needs pruned entries, and polls its peers before replacing an unresponsive leader.
- `replica` dispatches to these roles. `interface` defines the inputs and outputs, and `messages`
  the messages between replicas.

The caller's contract:

1. Feed inputs one at a time. Perform each Output before the next step, in this order: `send`,
   `persist` (queue in order), `abandon`, `apply`, `load`, `prune`, `make_snapshot`,
   `fetch_snapshot`, `responses`, `etcd_requests`, `events`.
2. Send only what is in `send`, which may go out at once. The core withholds promises and
   acknowledgements until `Persisted`.
3. After each durable transaction, feed `Persisted` with its highest write number, which covers all
   earlier writes, and may be delayed. Report a failure as `StorageFailed`; it is permanent.
4. Apply entries in order and feed `Applied`. Their receipts may be returned before `Persisted`.
5. On `abandon`, fail every appended but unfinished proposal as "outcome unknown" (T9).
6. Messages may be lost, duplicated, delayed and reordered, but their sender must be authentic.
7. Feed `Tick` every heartbeat, and every few milliseconds while `is_urgent`. `now` must be
   monotonic and exclude process pauses, which would look like peer or disk failures.
8. At each process start, create a new `Replica` from disk with a new `incarnation`.
9. Reply to `load` with what is on disk; queued writes need not be included.
10. Reply to `make_snapshot` with `SnapshotMade` on success, and to `fetch_snapshot` with
    `SnapshotFetched` after verification, or `SnapshotMissed`.
11. `prune` may be delayed. When it runs, apply `State.limit_to_holds` unless space is short (M6).
"""

from coordinator.configuration import Configuration, ReplicaId
from node.replication.log import Log
from node.replication.replica import Replica
from node.replication.state import Identity, ProtocolViolation, State, Timings

__all__ = [
    "Configuration",
    "Identity",
    "Log",
    "ProtocolViolation",
    "Replica",
    "ReplicaId",
    "State",
    "Timings",
]

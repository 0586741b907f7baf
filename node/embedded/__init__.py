"""The embedded engine: a replicated log and ledger on each node's own disk.

`wiring` connects the parts, for `process` and for the simulator. Read them in a payment's order:

1. `replicated_ledger` takes it from the API, and `batcher` puts it into the next log entry.
2. `driver` steps the state machine of `node.replication`, and performs its sends and writes.
3. `apply_queue` has the entry applied once it is committed, and its receipt goes back up.

For a failover, read `driver` again. It also carries requests and events between the state machine
and `coordinator.election`. `failover_events` then summarises the change of leader.

The driver also runs `snapshots` and `log_pruner`. The other modules report the node's state, serve
operators, or run in its place while its disk is unusable.
"""

"""Deterministic simulation testing: runs the real code in virtual time with injected faults.

Node, coordinator, client retry and checker code run unchanged. The simulator replaces the event
loop and clock (`loop`), the network (`network`), and gRPC, disks and etcd (in `hosts`).

Start at `run`. `faults` turns a seed into a `plan` and applies it, and `world` builds its `hosts`.
`invariants` are checked after every replica step, and the rest of `checks` at the end.
"""

"""Deterministic simulation testing: runs the real code in virtual time with injected faults.

Node, coordinator, client retry and checker code run unchanged. The simulator replaces the event
loop and clock (`loop`), the network (`network`, `grpc`), disks (`disk`, `store`) and etcd
(`etcd_server`).

Start at `run`. `generator` turns a seed into a `plan`, and `world` builds its hosts. `nemesis`
schedules the faults and `injector` applies them. `invariants` are checked after every replica step
and `final_checks` at the end. `cluster` and `drill` run drill files on the simulator.
"""

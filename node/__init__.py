"""One settlement node: protocol core, ledger, store, and the gRPC services over them.

A node runs one of two engines, `embedded` or `postgres`. Both use `api`, `acquirers`, `ledger` and
the runtime in `serving`. `replication`, `storage`, `transport`, `rebuild` and `health` belong to
the embedded engine.
"""

"""TCP and TLS connections between replicas, for protocol messages and snapshots."""

"""TCP and TLS connections between replicas, for protocol messages and snapshots.

After a partition, a replica first restores the connections that it needs, and the others within
about ten seconds, so that TLS handshakes do not hold up payments.

Coordinators and etcd clients instead try a lost host's addresses in turn, and stop at the first
that responds.
"""

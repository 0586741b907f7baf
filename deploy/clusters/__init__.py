"""Access to a running cluster: the `Cluster` interface, status snapshots and RPC clients."""


class ClusterError(RuntimeError):
    """The cluster cannot do what was asked of it; the message says why and what helps."""

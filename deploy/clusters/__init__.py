"""Access to a running cluster: the `Cluster` interface, status snapshots and RPC clients."""


class ClusterError(RuntimeError):
    """A cluster operation failed. The message gives the cause and, if known, the remedy."""

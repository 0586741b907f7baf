"""Access to a running cluster: the `Cluster` interface, status snapshots and RPC clients."""


class ClusterError(RuntimeError):
    """A cluster operation failed. The message gives the cause and, if known, the remedy."""


class ClusterNotReady(ClusterError):
    """A cluster did not respond or reach a state in time. Nothing was found to be wrong with it."""

"""The checks and the order of a rolling package upgrade or rollback (upgrade.yml)."""

from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus
from deploy.hosts.bundle import Bundle
from deploy.operations.etcd_steps import step_error, step_warning
from deploy.operations.rolling_restart import restart_order


def check_log_format(status: ClusterStatus, bundle: Bundle) -> None:
    """Raises `ClusterError` if the bundle's nodes could not read the cluster's log."""
    formats = [each.log_format for each in status.statuses.values() if each]
    if status.records and status.records.configuration:
        formats.append(status.records.configuration.log_format)
    if max(formats, default=0) > bundle.log_format:
        raise ClusterError(
            f"cannot roll back: {bundle.cluster} writes log format {max(formats)}, and the nodes "
            f"of this bundle read up to format {bundle.log_format}"
        )


def check_etcd_step(status: ClusterStatus, bundle: Bundle, *, force: bool) -> list[str]:
    """Return the warnings about replacing the members' etcd with the bundle's.

    Without `force`, raises `ClusterError` if that etcd could not use their data.
    """
    if not status.topology.etcd:
        return []
    running = sorted(set(status.etcd_versions.values()))
    if not running:
        return ["Warning: no etcd member reports its version, so the bundle's is not checked"]
    if bundle.etcd is None:
        return [
            "Warning: this bundle does not name its etcd, which may be older than the running "
            + ", ".join(running)
        ]
    new = bundle.etcd.version
    # A cluster stays in its series until its last member is upgraded, and can go back until then.
    errors = [step_error(old, new) for old in running]
    if all(errors) and not force:
        raise ClusterError(f"{errors[0]}. Build the bundle with another KESSAI_ETCD")
    return [warning for old in running if (warning := step_warning(old, new))]


def host_order(status: ClusterStatus) -> list[str]:
    """Returns the host names in the order of a rolling upgrade.

    Hosts without a node, then the standby site, the followers and the leader.
    Raises `ClusterError` unless the cluster can spare each host in turn.
    """
    topology = status.topology
    nodes = restart_order(status, [node.name for node in topology.nodes])
    with_node = [topology.host_of(name).name for name in nodes]
    for name in with_node:
        if with_node.count(name) > 1:
            raise ClusterError(f"{name} runs several nodes, so upgrading it could stop payments")
    return [host.name for host in topology.hosts if host.name not in with_node] + with_node

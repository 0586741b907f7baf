"""Least privilege in Kessai's own etcd, and an external etcd, against a real member with TLS."""

import asyncio
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordinator.etcd.admin import Grant
from coordinator.etcd.client import EtcdClient
from coordinator.etcd.external import ExternalEtcd
from coordinator.keyvalue import Delete, Get, Put, Refused, Unavailable, Unchanged
from coordinator.records import Keys
from coordinator.tls.connections import CERTIFICATE, credentials
from coordinator.tls.names import CLUSTER_CA, CertificateError, Role
from deploy.backup import BackupError, install
from deploy.clusters import ClusterError, etcd_health
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.etcd_client import admin
from deploy.environment import child_environment
from deploy.local import etcd
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.local.processes import ProcessCluster
from deploy.local.program import Program
from deploy.operations import etcd_auth
from deploy.operations.alarms import faults
from deploy.tls import certificates
from deploy.tls.certificates import Holder
from tests.deploy import small
from tests.waiting import until

KEYS = Keys("small")
DEADLINE_MS = 60_000


@pytest.fixture(scope="module")
def topology(tmp_path_factory):
    """A cluster of which only etcd runs, with authentication on."""
    root, made = tmp_path_factory.mktemp("auth"), small.two_sites()
    timings = replace(made.timings, etcd_deadline_ms=DEADLINE_MS)
    made = replace(made, etcd=made.etcd[:1], tls=str(root / "tls"), timings=timings)
    certificates.create(root / "tls", made)
    certificates.issue(root / "tls", "small", Role.BACKUP, "all")
    program = Program("e1", root)
    command = etcd.command(etcd.find(), made, made.etcd[0], root / "data")
    program.start([*command, "--bcrypt-cost=4"], root, child_environment())
    try:
        until(lambda: etcd_health.healthy(made.etcd[0].client, made.credentials()))
        etcd_auth.add_users(made)
        assert not etcd_auth.is_enabled(made)
        etcd_auth.enable(made)
        yield made
    finally:
        program.kill()


def allowed(topology, holder, operation):
    async def attempt():
        tls = credentials(topology.certificate(holder))
        client = EtcdClient(topology.etcd_endpoints, DEADLINE_MS, tls)
        try:
            return (await client.transact((), [operation])).succeeded
        finally:
            await client.close()

    try:
        return asyncio.run(attempt())
    except Refused as problem:
        if "permission denied" not in str(problem):
            raise
        return False


FAILOVER = {KEYS.configuration, KEYS.leader, KEYS.event(1, "a1", "0")}
ALL = {*FAILOVER, KEYS.node("a1"), KEYS.report("a"), KEYS.revoked + "x", KEYS.pause, "/other"}


@pytest.mark.parametrize(
    ("holder", "writable"),
    [
        ("watcher", set()),
        ("backup", set()),
        ("a1", {*FAILOVER, KEYS.node("a1")}),
        ("ca", {*FAILOVER, KEYS.report("a")}),
        ("operator", ALL),
    ],
)
def test_each_etcd_role_can_read_the_configuration_and_write_only_its_own_keys(
    topology, holder, writable
):
    """Each etcd user can read the cluster configuration but write only the keys of its role."""
    assert allowed(topology, holder, Get(KEYS.configuration))
    assert {key for key in ALL if allowed(topology, holder, Put(key, b"x"))} == writable
    assert allowed(topology, holder, Delete(KEYS.leader)) == bool(writable)


def test_etcd_health_and_leader_can_be_queried_with_authentication_on(topology):
    assert etcd_health.healthy(topology.etcd[0].client, topology.credentials(Role.WATCHER), 60)
    assert etcd_health.leader(topology.etcd, topology.credentials(), 60) == "e1"


@pytest.mark.soak(ci=True)
def test_new_certificate_has_etcd_access_from_user_creation_until_revocation(topology):
    """A certificate can read etcd only after its etcd user is added, and not once revoked."""
    certificates.issue(Path(topology.tls), "small", Role.WATCHER, "noc")
    assert not allowed(topology, "watcher/noc", Get(KEYS.leader))
    etcd_auth.add_users(topology)
    assert allowed(topology, "watcher/noc", Get(KEYS.leader))
    assert etcd_auth.remove_user(topology, Holder(Role.WATCHER, "noc"))
    assert allowed(topology, "operator", Put(KEYS.revoked + "watcher/noc", b"2999-01-01"))
    etcd_auth.add_users(topology)
    assert not allowed(topology, "watcher/noc", Get(KEYS.leader))


@pytest.mark.soak(ci=True)
def test_backup_restore_removes_etcd_access_from_a_revoked_operator(topology):
    certificates.issue(Path(topology.tls), "small", Role.OPERATOR, "former")
    etcd_auth.add_users(topology)  # as at the first start, from an older copy of the directory
    revoked = dict.fromkeys(("operator/former", "terminal/M1/T1"), datetime.now(UTC))
    install.publish_revocations(topology, revoked)
    # etcd may accept a deleted user for a moment.
    until(lambda: not allowed(topology, "operator/former", Put(KEYS.pause, b"")))
    assert allowed(topology, "watcher", Get(KEYS.leader))


def test_default_operator_cannot_be_locked_out_of_etcd(topology):
    assert not etcd_auth.remove_user(topology, Holder(Role.OPERATOR, "all"))
    assert allowed(topology, "operator", Put("/other", b""))


def test_certificate_common_name_shared_by_two_roles_is_refused(tmp_path):
    made = replace(small.topology(), tls=str(tmp_path))
    certificates.create(tmp_path, made)
    (tmp_path / "watcher" / CERTIFICATE).write_bytes((tmp_path / "a1" / CERTIFICATE).read_bytes())
    with pytest.raises(CertificateError, match=r"watcher.*different common names"):
        etcd_auth.users(made, {})


def tenant(topology, prefix, **changes):
    """Another cluster, which uses the etcd of `topology` and may access only its own keys."""
    own = Path(topology.certificate("e1"))  # a certificate that has no user yet
    admin(topology).add_role("tenant", [Grant(prefix + KEYS.prefix, write=True)])
    admin(topology).add_user("etcd e1", "tenant")
    files = {"ca_file": str(own / CLUSTER_CA), "cert_file": str(own / CERTIFICATE)}
    external = ExternalEtcd(topology.etcd_endpoints, prefix, **files | changes)
    return replace(small.two_sites(), etcd=(), external_etcd=external, timings=topology.timings)


def test_every_key_in_an_external_etcd_is_stored_under_the_configured_prefix(topology):
    async def use(client):
        revision = await client.put(KEYS.leader, b"1")
        watch = await client.watch(KEYS.prefix, revision)
        while not (changes := await watch.read(60)):
            pass
        watch.close()
        assert [each.key for each in changes] == [KEYS.leader]
        operations = [Get(KEYS.leader), Put(KEYS.pause, b"2"), Delete(KEYS.leader)]
        outcome = await client.transact([Unchanged(KEYS.leader, revision)], operations)
        assert outcome.found[KEYS.leader].value == b"1"
        assert [each.key for each in (await client.list(KEYS.prefix)).pairs] == [KEYS.pause]

    with_etcd(tenant(topology, "/team"), use)
    stored = with_etcd(topology, lambda client: client.list("/team"))
    assert [each.key for each in stored.pairs] == ["/team/kessai/small/pause"]


def test_restore_refused_for_existing_etcd_keys_names_their_full_prefix(
    topology, tmp_path, monkeypatch
):
    monkeypatch.setattr(
        install, "read_configuration", lambda client, _: client.put(KEYS.pause, b"")
    )
    cluster = ProcessCluster(tenant(topology, "/restore"), tmp_path)
    with pytest.raises(BackupError, match="delete the keys in /restore/kessai/small/"):
        install.LocalNodes(cluster, True, print).check()


@pytest.mark.soak(ci=True)
def test_etcd_client_renews_an_invalidated_token_and_reports_a_wrong_password(topology, tmp_path):
    file, own = tmp_path / "password", Path(topology.certificate("operator"))
    no_rights = str(Path(topology.certificate("watcher")) / CERTIFICATE)
    user = tenant(topology, "/login", cert_file=no_rights, username="u", password_file=str(file))

    def set_password(password):
        admin(topology).remove_user("u")  # invalidates its tokens
        command = [etcd.admin_tool("etcdctl").find(), "user", "add", f"u:{password}"]
        command += [f"--endpoints=https://{topology.etcd_endpoints[0]}", "--command-timeout=60s"]
        command += [f"--cacert={own / CLUSTER_CA}", "--dial-timeout=60s"]
        command += [f"--{flag}={own / CERTIFICATE}" for flag in ("cert", "key")]
        subprocess.run(command, check=True, env=child_environment())
        admin(topology).add_user("u", "tenant")
        file.write_text(f"{password}\n")

    async def use(client):
        first = await client.put(KEYS.pause, b"")
        set_password("second")
        assert await client.put(KEYS.pause, b"") > first

    set_password("first")
    with_etcd(user, use)
    file.write_text("wrong")
    with pytest.raises(Unavailable, match="authentication failed"):
        with_etcd(user, use)


def test_missing_or_mismatched_etcd_key_file_raises_a_certificate_error(topology):
    other_key = str(Path(topology.certificate("a1")) / CERTIFICATE)
    for key_file, message in (("/missing.pem", "missing.pem: No such"), (other_key, "key of")):
        with pytest.raises(CertificateError, match=message):
            with_etcd(tenant(topology, "/team", key_file=key_file), lambda client: client.list("/"))


def test_a_temporary_cluster_never_uses_an_external_etcd(topology, tmp_path):
    refused = pytest.raises(ClusterError, match="share its keys")
    with refused, opened(Kind.PROCESSES, tenant(topology, "/team"), tmp_path):
        pass


@pytest.mark.soak
@pytest.mark.parametrize("external", [False, True])
def test_a_site_fails_over_with_restricted_etcd_users(topology, tmp_path, external):
    """Site failover works while each process has only its minimal etcd permissions."""
    plain = small.two_sites()
    made = replace(tenant(topology, "/live"), timings=plain.timings) if external else plain
    with ProcessCluster(replace(made, tls=""), tmp_path, owned=True) as cluster:
        cluster.start(wait_s=200)
        etcd_auth.enable(cluster.topology)
        assert etcd_auth.is_enabled(cluster.topology) != external
        until(lambda: not faults(cluster.view()), "the cluster is healthy")
        lost = small.leading(cluster).site
        cluster.kill([f"site:{lost}"])
        small.leading(cluster, lambda leader: leader.site != lost)
    assert etcd_health.healthy(topology.etcd[0].client, topology.credentials(), 60)

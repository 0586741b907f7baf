"""`kessai incident` on real local clusters of both engines."""

import json
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from deploy.local.postgres.cluster import PatroniCluster
from tests.deploy.hosts.lab import RELAXED_TIMINGS
from tests.deploy.incident.archives import STEPS, leaked, outage_kinds, read_entries, read_files
from tests.deploy.runbooks import Checkout, await_state
from tests.waiting import until

pytestmark = pytest.mark.soak

TOKEN = "4f1cOpaqueCardToken"
PAY = f"./kessai pay --card {TOKEN} --deadline 240"


@pytest.fixture
def checkout(tmp_path):
    with closing(Checkout(tmp_path / "my 決済")) as made:
        yield made


def just_now():
    """A time before every node's last sign of life, by which the timeline dates a crash."""
    return (datetime.now(UTC) - timedelta(seconds=5)).isoformat()


def collect(checkout, since, name):
    checkout.shell(
        f"./kessai incident collect --since {since} --out {name}.tar.gz --json >out.json"
    )
    result = json.loads((checkout.root / "out.json").read_text())
    checkout.shell(f"./kessai incident scan {name}.tar.gz")
    return result, checkout.root / result["archive"]


def test_timeline_of_a_local_site_loss_needs_no_etcd(checkout):
    file = checkout.root / "deploy/topologies/renewed-3node.toml"
    tables = file.read_text().replace("\n[", "\n\0[").split("\0")
    kept = (each for each in tables if not each.startswith(("[timings]", "[switching]")))
    file.write_text("".join(kept) + RELAXED_TIMINGS)
    checkout.shell(f"./kessai up; ./kessai status --wait 4m; {PAY}")
    cluster, since = checkout.cluster(), just_now()
    paid_at = time.time()  # otherwise a crash could be dated before this payment
    alive = [cluster.root / "data" / node / "alive" for node in ("a1", "a2", "a3")]
    until(lambda: all(each.stat().st_mtime > paid_at for each in alive))
    cluster.kill(["site:a"])
    checkout.shell(PAY)
    cluster.pause(["e2", "b3"])  # hung, not dead

    result, archive = collect(checkout, since, "loss")
    assert outage_kinds(checkout.root / result["timeline"]) == [*STEPS[:3], "payment"]
    assert result["recoveries"][0]["failover"]["event"] == "site-switch"
    missing = {(gap["source"], gap["what"]) for gap in result["gaps"]}
    assert {("etcd", "events"), ("a1", "status"), ("b3", "metrics")} <= missing
    assert {"metrics/b1.prom", "logs/local/e3.log"} <= set(read_files(archive))
    key = (cluster.root / "certificates/b1/certificate.pem").read_text().splitlines()[1]
    assert leaked(archive, [TOKEN, key]) == []


def test_timeline_of_a_postgres_failover_has_the_promotion_and_no_password(checkout):
    checkout.shell(f"./kessai up -t postgres-3node; ./kessai status --wait 4m; {PAY}")
    local = checkout.cluster("postgres-3node")
    cluster = PatroniCluster(local.topology, local.root)
    primary = await_state(cluster, lambda status: status.database.synchronous).database.primary
    since = just_now()
    cluster.kill([primary])
    checkout.shell(PAY)
    password = (cluster.root / "data/.pgpass").read_text().splitlines()[0].rpartition(":")[2]
    with (cluster.root / "log/a3.db.log").open("a") as log:
        log.write(f"planted {password}\n")

    result, archive = collect(checkout, since, "database")
    recovery = result["recoveries"][-1]
    events = [recovery[step]["event"] for step in STEPS]
    assert events == ["exited", "database", "promoted", "first-payment"]
    assert "planted [redacted]" in [each["message"] for each in read_entries(archive)]
    assert leaked(archive, [TOKEN, password]) == []

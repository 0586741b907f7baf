"""The site against clusters of real processes."""

from datetime import date

import httpx
import pytest

from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.sales.certificates import client_context
from deploy.sales.server import serving
from deploy.topology import find
from kessai import Client
from tests.deploy.sales.harness import DAY, csv_rows
from tests.deploy.small import leading
from tests.waiting import LIMIT_S


def spans_both_sites(node):
    return len(node.standby_in_sync) == 3 or {name[0] for name in node.database_standbys} == {*"ab"}


def relies_on(node, site):
    return any(name.startswith(site) for name in node.database_standbys)


@pytest.mark.soak
@pytest.mark.parametrize("name", ["renewed-3node", "postgres-two-sites"])
@pytest.mark.parametrize(("fault", "lost"), [("kill", "a"), ("kill", "b"), ("pause", "b")])
def test_sales_site_survives_the_loss_of_either_cluster_site(tmp_path, name, fault, lost):
    with opened(Kind.PROCESSES, find(name), tmp_path / "cluster") as cluster:
        cluster.start(wait_s=LIMIT_S)
        leading(cluster, spans_both_sites)
        topology = cluster.topology
        nodes, tls = list(topology.terminal_endpoints.values()), topology.certificate("gateway")
        with (
            serving(lambda: topology) as url,
            httpx.Client(verify=client_context(topology, "M1"), trust_env=False) as http,
            Client(nodes, merchant="M1", terminal="T1", journal=tmp_path / "j", tls=tls) as till,
        ):

            def amounts():
                rows = csv_rows(http.get(f"{url}/sales.csv?day={DAY}", timeout=LIMIT_S))
                return [row["net"] for row in rows]

            till.sale(100, "tok-1", business_date=date.fromisoformat(DAY))
            assert amounts() == ["100"]
            getattr(cluster, fault)([f"site:{lost}"])
            page = http.get(f"{url}/?day={DAY}", timeout=LIMIT_S).raise_for_status()
            assert "¥100" in page.text or 'id="incomplete"' in page.text
            leading(cluster, lambda node: not (node.standby_in_sync or relies_on(node, lost)))
            till.sale(200, "tok-1", business_date=date.fromisoformat(DAY))
            assert amounts() == ["100", "200"]

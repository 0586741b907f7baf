"""The site against clusters of real processes."""

from datetime import date

import httpx
import pytest

from deploy.local.processes import ProcessCluster
from deploy.sales.certificates import client_context
from deploy.sales.server import serving
from deploy.topology import DEFAULT, load
from kessai import Client
from tests.deploy.sales.shop import DAY, csv_rows
from tests.deploy.small import leading, on_free_ports
from tests.waiting import LIMIT_S, until


@pytest.mark.soak
@pytest.mark.parametrize(("fault", "lost"), [("kill", "a"), ("kill", "b"), ("pause", "b")])
def test_the_site_survives_the_loss_of_either_site(tmp_path, fault, lost):
    (file := tmp_path / "topology.toml").write_text(on_free_ports(DEFAULT))
    with ProcessCluster(load(file), tmp_path / "cluster", owned=True) as cluster:
        cluster.start()
        leading(cluster, lambda leader: len(leader.standby_in_sync) == 3)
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
            until(lambda: amounts() == ["100"], "the sale is shown")
            getattr(cluster, fault)([f"site:{lost}"])
            until(lambda: amounts() == ["100"], "the sale is shown, without an error meanwhile")
            leading(cluster, lambda leader: not leader.standby_in_sync)
            till.sale(200, "tok-1", business_date=date.fromisoformat(DAY))
            until(lambda: amounts() == ["100", "200"], "both sales are shown")

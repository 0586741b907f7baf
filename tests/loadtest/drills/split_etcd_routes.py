"""Runs `kessai` in a virtual network where e3 and the other etcd members use switch 2 together.

These are the host routes that docs/operations/switch-lost.md recommends for a single site.
"""

from deploy.local.network.layout import Layout, Route
from loadtest.cli.main import main

default_routes = Layout._routes


def split_routes(layout):
    yield from default_routes(layout)
    for pair in (("e1", "e3"), ("e2", "e3")):
        for here, there in (pair, reversed(pair)):
            yield Route(here, f"{layout.hosts[there].address}/32", layout.link(here, "sa2"))


if __name__ == "__main__":
    Layout._routes = split_routes
    main(prog_name="kessai")

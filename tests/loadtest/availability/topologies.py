from msgspec.structs import replace

from deploy.topology import find


def sized(name, nodes, **changes):
    """A built-in topology with this many nodes per site. Their addresses are not used."""
    base = find(name)
    sites = [
        replace(s, nodes=tuple(replace(s.nodes[0], name=f"{s.name}{n + 1}") for n in range(nodes)))
        for s in base.sites
    ]
    return replace(base, sites=tuple(sites), **changes)

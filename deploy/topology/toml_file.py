"""Writes a topology as a TOML file."""

import json

import tomlkit

from coordinator.runtime.settings import dump
from deploy.topology.model import Topology


def topology_toml(topology: Topology) -> bytes:
    """Serialises `topology` as the text of a TOML topology file."""
    tables = json.loads(
        dump(topology),
        object_hook=lambda table: {key: each for key, each in table.items() if each is not None},
    )
    return tomlkit.dumps(tables).encode()

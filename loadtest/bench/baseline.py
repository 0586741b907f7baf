"""Runs a cluster until its input closes: `python -I baseline.py TOPOLOGY FOLDER [RTT_MS]`.

`kessai bench --baseline` runs this script with the interpreter of another checkout. The imports
below then come from that checkout, so its nodes get its own settings and defaults. Use only
functions that earlier releases have. With RTT_MS, it must be started in a private network
namespace.
"""

from __future__ import annotations

import sys
from pathlib import Path

from msgspec.structs import replace

from deploy.topology import find

try:
    from deploy.local.open import Kind, opened
except ModuleNotFoundError:  # its location in release a6be0eb
    from deploy.clusters.open import Kind, opened  # type: ignore[import-untyped,no-redef]

if __name__ == "__main__":
    kind, topology = Kind.PROCESSES, find(sys.argv[1])
    if len(sys.argv) > 3:
        if not hasattr(topology, "rtt_ms"):
            sys.exit("this release cannot emulate a round trip between the sites")
        kind, topology = Kind.NETNS, replace(topology, rtt_ms=float(sys.argv[3]))
    with opened(kind, topology, Path(sys.argv[2])) as cluster:
        cluster.start()
        print(cluster.served_after_s, flush=True)
        sys.stdin.read()

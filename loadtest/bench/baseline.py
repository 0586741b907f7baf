"""Runs a cluster until standard input closes: `python -I baseline.py TOPOLOGY FOLDER`.

`kessai bench --baseline` runs this script with the interpreter of another checkout. The imports
below then come from that checkout, so its nodes get its own settings and defaults. Use only
functions that earlier releases have.
"""

from __future__ import annotations

import sys
from pathlib import Path

from deploy.topology import find

try:
    from deploy.local.open import Kind, opened
except ModuleNotFoundError:  # its location in release a6be0eb
    from deploy.clusters.open import Kind, opened  # type: ignore[import-untyped,no-redef]

if __name__ == "__main__":
    with opened(Kind.PROCESSES, find(sys.argv[1]), Path(sys.argv[2])) as cluster:
        cluster.start()
        print(cluster.served_after_s, flush=True)
        sys.stdin.read()

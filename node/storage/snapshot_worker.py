"""The process that verifies a large snapshot: `python -m node.storage.snapshot_worker FILE`.

It sends its parent any damage, and exits when its input is closed.
"""

import os
import sys
from pathlib import Path

import apsw

from node.storage import errors, workers
from node.storage.errors import StoreDamaged
from node.storage.snapshot_check import check_file


def main(file: str) -> None:
    """Verify a snapshot file in the worker process, and report any corruption found."""
    workers.exit_with_parent()
    os.nice(workers.NICENESS)
    try:
        check_file(Path(file))
    except (StoreDamaged, apsw.Error, ValueError) as problem:
        if errors.is_shortage(problem):
            raise
        workers.send_to_parent(errors.describe(problem)[:1000].encode(errors="replace"))


if __name__ == "__main__":
    main(*sys.argv[1:])

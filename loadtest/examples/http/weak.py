"""A mistake to avoid: the old system, with a health check that hides its lost payments.

`./ctl linked` succeeds as soon as the link to the replica is back. Kessai then lists the charges
while the old primary still has the payments that it is about to discard, and the drill passes.
With old.py, Kessai waits until the primary has rejoined, and the same drill fails.

Run both with `./ctl demo weak`. Half a minute after a weak pass, `kessai verify latest --system
weak.py` finds the loss.
"""

from collections.abc import Mapping
from typing import ClassVar

from kessai import Commands
from loadtest.examples.http.old import Old


class Weak(Old):
    """Has another `healthy` command for the partition."""

    # Otherwise Kessai would send some payments again, and find this server's duplicates instead.
    on_unknown = "give up"  # type: ignore[assignment]  # mypy has narrowed it to "retry"

    faults: ClassVar[Mapping[str, Commands]] = {
        **Old.faults,
        "partition": Commands("./ctl cut old", "./ctl reconnect old", healthy="./ctl linked old"),
    }

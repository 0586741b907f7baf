"""The old system: it books a retry again, refunds too much, and approves without its replica."""

from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

from kessai import Commands
from loadtest.examples.http.new import New


class Old(New):
    """The same terminal, connected to the old server."""

    port_file = Path("state/old.port")
    # It rejoins 20 s after a partition. Kessai also waits this long for the payments that it loses.
    recover_s = 30
    faults: ClassVar[Mapping[str, Commands]] = {
        "freeze": Commands("./ctl freeze old", "./ctl thaw old", healthy="./ctl healthy old"),
        "partition": Commands("./ctl cut old", "./ctl reconnect old", healthy="./ctl healthy old"),
    }

"""The old system: the same database, with asynchronous replication."""

from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

from kessai import Commands
from loadtest.examples.postgres.new import New


class Old(New):
    """The same client, connected to a cluster whose commits do not wait for the standby."""

    dsn_file = Path("state/old.dsn")
    faults: ClassVar[Mapping[str, Commands]] = {
        "primary": Commands("./ctl crash old", "./ctl restart old", healthy="./ctl healthy old"),
    }

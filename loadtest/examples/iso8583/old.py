"""The old system: terminals that repeat a sale, although the host does not detect duplicates."""

from collections.abc import Mapping
from typing import ClassVar

from kessai import Commands
from loadtest.examples.iso8583.new import New


class Old(New):
    """The same messages and the same kind of host. Only the terminals' policy differs."""

    host = "old"
    on_unknown = "retry"  # type: ignore[assignment]  # mypy has narrowed it to "reverse"
    faults: ClassVar[Mapping[str, Commands]] = {
        "lossy": Commands("./ctl lose old", "./ctl mend old", healthy="./ctl healthy old"),
    }

"""The old system: two sales can read the same balance, so it overspends and loses updates."""

from pathlib import Path

from loadtest.examples.wallet.new import New


class Old(New):
    """The same terminal, connected to the old server."""

    port_file = Path("state/old.port")

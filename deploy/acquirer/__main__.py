"""Runs a test acquirer: `python -m deploy.acquirer --settings FILE`."""

import argparse
import asyncio
import signal
import sys
from contextlib import suppress
from pathlib import Path

import uvloop

from coordinator.runtime.interrupts import exit_on_sigterm
from coordinator.runtime.settings import SettingsError
from coordinator.runtime.structured_log import StructuredLog, print_error
from deploy.acquirer.settings import Settings, load
from deploy.acquirer.storage import BooksError
from node.acquirers.connection import require_codec


@exit_on_sigterm()
def main() -> int:
    """Return 0 after a clean stop, 2 for unusable settings, or 1 for unusable books."""
    parser = argparse.ArgumentParser(prog="python -m deploy.acquirer", description=__doc__)
    parser.add_argument("--settings", type=Path, required=True, help="a JSON settings file")
    arguments = parser.parse_args()
    try:
        settings = load(arguments.settings)
        require_codec()
        uvloop.run(_serve_until_signalled(settings))
    except SettingsError as problem:
        print_error(f"refused to start: {problem}")
        return 2
    except BooksError as problem:
        print_error(f"stopped: {problem}")
        return 1
    return 0


async def _serve_until_signalled(settings: Settings) -> None:
    """Run the server until SIGTERM or SIGINT."""
    from deploy.acquirer.server import AcquirerServer  # needs the extra

    log = StructuredLog("acquirer", settings.name)
    serving = asyncio.create_task(AcquirerServer(settings, log.write).run())
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
    with suppress(asyncio.CancelledError):
        await serving
    log.write("stopped", "by a signal")


if __name__ == "__main__":
    sys.exit(main())

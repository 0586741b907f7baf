"""Runs an audit or export in a child process, where it cannot delay payments or bloat the node."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final, Literal

import msgspec

from node.audit import EXPORT_LINES
from node.engine import StorageDown
from node.postgres import record_source, snapshot
from node.postgres.errors import DatabaseError
from node.storage.audit import AuditReport, Progress
from node.storage.selection import Selection
from node.storage.workers import NICENESS

_MAX_MESSAGE_BYTES: Final = 4 * 1024**2


class Message(msgspec.Struct, omit_defaults=True):
    """One line of the child's output."""

    percent: int = 0
    report: AuditReport | None = None
    lines: list[str] = []
    failure: str = ""


async def export_selection(
    dsn: str, primary_dsn: str, wanted: Selection, node: str
) -> AsyncGenerator[list[str]]:
    """Yield the export of a selection in chunks. Raises `StorageDown`."""
    if wanted == Selection(keys=wanted.keys):  # far less work than starting a process
        try:
            chunks = record_source.export_selection(dsn, primary_dsn, wanted, node)
            yield await asyncio.to_thread(lambda: [line for chunk in chunks for line in chunk])
        except DatabaseError as problem:
            raise StorageDown(str(problem)) from problem
        return
    async with aclosing(run("export", primary_dsn, node, wanted, dsn)) as job:
        async for message in job:
            yield message.lines


async def run(
    kind: Literal["audit", "export"],
    primary_dsn: str,
    node: str,
    wanted: Selection | None = None,
    dsn: str = "",
) -> AsyncGenerator[Message]:
    """Start an audit or export in a child process, and yield its messages.

    Only a selection may be read from another server, which is one of `dsn`.
    Closing the generator kills the child. Raises `StorageDown`.
    """
    try:
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", __name__, kind, primary_dsn, node, dsn),
            cwd=Path(__file__).parents[2],
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=_MAX_MESSAGE_BYTES,
        )
    except OSError as problem:
        raise StorageDown(f"cannot start the {kind} process: {problem}") from problem
    assert child.stdout is not None, "it is a pipe"
    assert child.stdin is not None, "it is a pipe"
    try:
        if wanted is not None:
            child.stdin.write(msgspec.json.encode(wanted))
        child.stdin.close()
        while (line := await child.stdout.readline()).endswith(b"\n"):
            message = msgspec.json.decode(line, type=Message)
            if message.failure:
                raise StorageDown(message.failure)
            yield message
        if status := await child.wait():
            raise StorageDown(f"the {kind} process exited with status {status}")
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.communicate()


def main(kind: str, primary_dsn: str, node: str, dsn: str = "") -> None:
    """Run an audit or export in the child process, and print its messages as JSON lines."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.nice(NICENESS)
    try:
        if kind == "audit":
            _print_message(Message(report=snapshot.audit(primary_dsn, Progress(_send_progress))))
        elif request := sys.stdin.buffer.read():
            wanted = msgspec.json.decode(request, type=Selection)
            for chunk in record_source.export_selection(dsn, primary_dsn, wanted, node):
                _print_message(Message(lines=chunk))
        else:
            lines = snapshot.export(primary_dsn, node)
            while chunk := list(islice(lines, EXPORT_LINES)):
                _print_message(Message(lines=chunk))
    except DatabaseError as problem:
        _print_message(Message(failure=str(problem)))


@lru_cache(maxsize=1)  # only when it changes
def _send_progress(percent: int) -> None:
    """Report the audit's percentage done to the parent process."""
    _print_message(Message(percent))


def _print_message(message: Message) -> None:
    """Send a message to the parent process as one JSON line on standard output."""
    print(msgspec.json.encode(message).decode(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

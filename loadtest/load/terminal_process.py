"""The child process in which a Locust process runs its terminals.

Under gevent, grpcio passes every completion through a thread pool, which doubles the cost of a
request. asyncio cannot run beside gevent's patches, so it gets a process of its own.
"""

import asyncio
import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from coordinator.runtime.garbage import tune_garbage_collector
from deploy.inputs.values import InputError
from kessai_client.transport import AsyncChannelPool
from loadtest.client.history import Line, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request
from loadtest.load.plan import Failure, Order
from loadtest.load.scenario.failures import ScenarioError
from loadtest.load.terminal_loop import TerminalLoop
from loadtest.load.terminal_messages import Batch, Begin, Setup

_MAX_MESSAGE_BYTES: Final = 1 << 26


class _Child:
    """Connects the terminals to the parent process."""

    def __init__(self, setup: Setup, output: asyncio.StreamWriter) -> None:
        self._output = output
        self._batch = Batch()
        self._begun = asyncio.Event()
        tls = setup.tls and os.path.abspath(setup.tls)  # a scenario changes the directory
        self._channels = AsyncChannelPool(tls, timing=True)
        write = Recorder(Path(setup.history)).write if setup.history else self._add_line
        self._terminals = TerminalLoop(setup.plan, self._channels, write, self._add_result)

    async def run(self, commands: asyncio.StreamReader) -> None:
        """Connect, run the load once it is begun, and send the last batch."""
        await self._terminals.connect()
        tune_garbage_collector()
        self._send_batch()
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(self._read_commands(commands))
            await self._begun.wait()
            reporting = tasks.create_task(self._report_every_second())
            unsent = await self._terminals.run()
            reading.cancel()
            reporting.cancel()
        self._batch.unsent = unsent
        if self._terminals.scenario_error:
            self._batch.failure = Failure(
                self._terminals.scenario_error,
                in_scenario=True,
                after_load=self._terminals.has_failed_after_load,
            )
        self._send_batch()

    async def _read_commands(self, commands: asyncio.StreamReader) -> None:
        """Apply the parent's commands, and abandon the load when there are no more."""
        with suppress(ConnectionError):  # the parent was killed
            async for line in commands:
                command = msgspec.json.decode(line, type=Order | Begin)
                if isinstance(command, Begin):
                    self._begun.set()
                    await asyncio.sleep(0)  # the load begins before the next command applies
                else:
                    self._terminals.apply(command)
        self._terminals.abandon()
        self._begun.set()

    async def _report_every_second(self) -> None:
        """Send the results and statistics of each second."""
        while True:
            await asyncio.sleep(1.0)
            self._batch.progress = self._terminals.take_progress()
            self._send_batch()

    def _add_line(self, line: Line) -> None:
        """Keep a line of the history for the next batch."""
        self._batch.lines.append(line)

    def _add_result(self, request: Request, last: ResultRecord) -> None:
        """Keep a result for the next batch."""
        self._batch.results.append((request, last))

    def _send_batch(self) -> None:
        """Send the batch without waiting for the parent, and begin the next."""
        batch, self._batch = self._batch, Batch()
        if not self._output.is_closing():
            self._output.write(msgspec.json.encode(batch) + b"\n")


def _serve(runner: asyncio.Runner) -> None:
    """Serve the parent, which is connected to standard input by a socket."""
    parent = socket.socket(fileno=os.dup(sys.stdin.fileno()))
    commands, output = runner.run(
        asyncio.open_unix_connection(sock=parent, limit=_MAX_MESSAGE_BYTES)
    )
    setup = msgspec.json.decode(runner.run(commands.readline()), type=Setup)
    try:
        child = _Child(setup, output)  # outside the loop, because it runs the user's file
        runner.run(child.run(commands))
    except* (InputError, OSError, ScenarioError) as problems:
        # Not only to the log, which may be on the disk that is full.
        output.write(
            msgspec.json.encode(Batch(failure=Failure(str(problems.exceptions[0])))) + b"\n"
        )
    output.close()
    with suppress(ConnectionError):  # the parent has exited
        runner.run(output.wait_closed())
    os._exit(0)  # everything is written, and gRPC's teardown waits for its threads without a limit


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent drains the load
    _serve(asyncio.Runner(loop_factory=uvloop.new_event_loop))

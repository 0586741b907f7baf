"""Replaces the borders between a run's processes, so that a whole command runs in virtual time.

Locust, the fork server, the shell and the machine's sampler are replaced. The command, runner,
terminals, pool, listing, evidence and verdict are the real ones.
"""

import asyncio
import itertools
import queue
import sys
import threading
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from loadtest.client.history_file import Recorder
from loadtest.load.plan import ChangeRate, NoteOperation, Stop
from loadtest.load.terminal_loop import TerminalLoop
from loadtest.load.user_environment import open_log
from loadtest.own_system.books import jobs
from tests.loadtest.own_system.truth import virtual_time


def _in_thread(work, *arguments):
    """Start work that goes on if its caller gives up, as a server's does."""
    future = Future()
    future.set_running_or_notify_cancel()
    threading.Thread(target=lambda: future.set_result(work(*arguments))).start()
    return future


class _Generator:
    pid = 0
    scenario_error = ""

    def __init__(self, plan, folder, on_progress, on_host=None, options=()):
        (folder / "load-plan.json").write_bytes(plan.to_json())
        self._history = Recorder(Path(plan.history))
        output = sys.stdout
        self._terminals = TerminalLoop(plan, None, self._history.write, lambda *result: None)
        sys.stdout = output
        self._loop = virtual_time.EventLoop()
        self._ended = _in_thread(self._loop.run_until_complete, self._run(on_progress))

    async def _run(self, on_progress):
        await self._terminals.connect()
        running = asyncio.ensure_future(self._terminals.run())
        while not (await asyncio.wait([running], timeout=1))[0]:
            on_progress(self._terminals.take_progress())
        await running

    def __enter__(self):
        return self

    def __exit__(self, *problem):
        self._history.close()

    def check(self):
        assert not self._ended.done()

    def change_rate(self, times):
        self._loop.call_soon_threadsafe(self._terminals.apply, ChangeRate(times))

    def note_operation(self, is_done):
        self._loop.call_soon_threadsafe(self._terminals.apply, NoteOperation(is_done))

    def stop(self):
        self._loop.call_soon_threadsafe(self._terminals.apply, Stop())

    def wait(self):
        self._ended.result()


class _Timer:
    def __init__(self, on_time):
        self._on_time = on_time
        self._handle = None

    def set(self, at_ms):
        self.close()
        if at_ms is not None:
            self._handle = asyncio.get_running_loop().call_at(at_ms / 1000, self._on_time)

    def close(self):
        if self._handle:
            self._handle.cancel()


class _Shell:
    def __init__(self, model, folder, log):
        self._model = model

    def run(self, command, within_s=None):
        return self._model.handle(*command.split()[-1:])

    def inject(self, inject, repair="", **limits):
        injection = _in_thread(self.run, inject)

        def end():
            injection.result()
            return self.run(repair) if repair else 0

        return SimpleNamespace(
            poll_injection=lambda: injection.result() if injection.done() else None, repair=end
        )

    operate = inject


def _create_log(path):
    open_log(path).close()


def install(model, patch):
    """Connect this process to a model, for good."""
    virtual_time.install()
    sys.modules["link"] = SimpleNamespace(
        ask=model.handle,
        ask_async=lambda *request: asyncio.wrap_future(_in_thread(model.handle, *request)),
    )
    server = SimpleNamespace(ask=lambda job, within_s: jobs._answer(job), close=lambda: None)
    for module in ("loadtest.drills.runner", "loadtest.gate.run"):
        patch.setattr(f"{module}.Generator", _Generator)
        patch.setattr(f"{module}.sampling_machine", lambda *arguments: nullcontext())
    patch.setattr(jobs, "ForkServer", lambda command: server)
    patch.setattr("loadtest.own_system.drill.commands.Shell", partial(_Shell, model))
    patch.setattr("loadtest.own_system.sending.terminals.redirect_streams", _create_log)
    patch.setattr("loadtest.own_system.sending.calls._LOGGED_PER_TYPE", 0)
    patch.setattr("loadtest.own_system.sending.threads.SimpleQueue", queue.SimpleQueue)
    patch.setattr("loadtest.load.terminal_loop.PreciseTimer", _Timer)
    patch.setattr("node.loop_lag._count_sleeps", itertools.count().__next__)
    patch.setattr("uvloop.new_event_loop", virtual_time.EventLoop)

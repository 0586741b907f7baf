"""A stop signal ends a server, at whatever moment it arrives."""

import signal
import subprocess
import sys
import threading
import weakref
from contextlib import suppress

import pytest

from deploy.signals import interrupt_on_signals, wait_for_interrupt
from deploy.state import PROJECT
from loadtest.drills.runner import time_limit
from tests.waiting import LIMIT_S, until

SIGNALLED_WHILE_LOADING = """
import runpy, signal, sys, time, weakref

def load(*arguments):
    weakref.finalize(set(), signal.raise_signal, signal.SIGTERM)
    time.sleep(3600)

server = runpy.run_module(sys.argv.pop(1))["main"]
getattr(server, "__wrapped__", server).__globals__["load"] = load
sys.exit(server())
"""


def call_in_finalizer(function, *arguments):
    weakref.finalize(set(), function, *arguments)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_that_arrives_in_a_finalizer_still_interrupts(number):
    with time_limit(LIMIT_S), interrupt_on_signals(), pytest.raises(KeyboardInterrupt):  # noqa: PT012
        call_in_finalizer(signal.raise_signal, number)
        threading.Event().wait()


def test_wait_ends_for_a_sigterm_that_a_library_has_swallowed():
    with time_limit(LIMIT_S), interrupt_on_signals():
        with suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        with pytest.raises(KeyboardInterrupt):
            wait_for_interrupt()


def test_other_error_in_a_finalizer_is_still_reported(monkeypatch):
    reported = []
    monkeypatch.setattr(sys, "unraisablehook", lambda lost: reported.append(lost.exc_type))
    with interrupt_on_signals():
        call_in_finalizer(int, "not a number")
    assert reported == [ValueError]


def test_wait_ends_for_a_signal_that_another_thread_takes():
    def take_signal():
        main = threading.main_thread().ident
        until(lambda: sys._current_frames()[main].f_code is wait_for_interrupt.__code__)
        signal.raise_signal(signal.SIGTERM)

    thread = threading.Thread(target=take_signal)
    with time_limit(LIMIT_S), interrupt_on_signals():
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            wait_for_interrupt()
    thread.join()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "arguments", [["node.__main__", "a.json"], ["deploy.acquirer.__main__", "--settings=a.json"]]
)
def test_starting_server_stops_for_a_sigterm_that_arrives_in_a_finalizer(arguments):
    command = [sys.executable, "-c", SIGNALLED_WHILE_LOADING, *arguments]
    assert subprocess.run(command, cwd=PROJECT, timeout=LIMIT_S).returncode == 0

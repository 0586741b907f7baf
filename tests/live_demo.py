"""Runs `kessai demo --live` in a copy of the project, as a user's first terminal would."""

import shlex
import signal
import subprocess
from contextlib import contextmanager, suppress

import psutil


class LiveDemo:
    def __init__(self, process):
        self.process = process
        self.output = ""

    def read_until(self, text):
        """Return the next line of output that contains `text`."""
        for line in self.process.stdout:
            self.output += line
            if text in line:
                return line
        raise AssertionError(f"the demo ended without printing {text!r}:\n{self.output}")

    def end(self, number=signal.SIGINT):
        """Send a signal, if any, and return the exit status."""
        if number:
            self.process.send_signal(number)
        self.output += self.process.stdout.read()
        print(self.output)
        return self.process.wait()


@contextmanager
def live_demo(checkout, command):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(shlex.split(command), cwd=checkout.root, text=True, **pipes) as process:
        try:
            yield LiveDemo(process)
        finally:
            process.kill()  # its watchdog ends the cluster


def list_leftovers(checkout):
    """Return the command lines of the processes that run in the copy of the project."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if f"{process.cwd()}/".startswith(f"{checkout.root}/"):
                found.append(process.cmdline())
    return found

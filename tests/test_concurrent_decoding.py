"""Two threads may decode a type for the first time together, as those of `kessai status` do.

Before 0.23, msgspec let the second thread use the first one's unfinished description of the type.
That crashed the interpreter, so each test runs in a process of its own.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.soak(ci=True)

# msgspec evaluates the inner annotation while it describes the outer type.
INTERLEAVED = """
import threading, msgspec

def decode():
    print(msgspec.json.decode('{"inner": {"value": 1}}', type=Outer).inner.value)

def decode_in_another_thread():
    if threading.current_thread() is threading.main_thread():
        other = threading.Thread(target=decode)
        other.start()
        other.join()
    return int

class Inner(msgspec.Struct):
    value: "decode_in_another_thread()"

class Outer(msgspec.Struct):
    inner: Inner

decode()
"""


def run(script):
    return subprocess.check_output([sys.executable, "-c", script], text=True, timeout=120).split()


def test_installed_msgspec_decodes_a_type_that_another_thread_is_describing():
    assert run(INTERLEAVED) == ["1", "1"]

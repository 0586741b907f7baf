"""The tuning of the garbage collector. It lasts, so it runs in a process of its own."""

import subprocess
import sys

PROGRAM = """
import gc, weakref
from coordinator.runtime.garbage import tune_garbage_collector

class Cycle:
    def __init__(self):
        self.itself = self

kept, thresholds = Cycle(), gc.get_threshold()
earlier = weakref.ref(kept)
undo = tune_garbage_collector()
later = weakref.ref(Cycle())
del kept
gc.collect()
assert earlier() and not later() and gc.get_threshold() > thresholds
undo.close()
gc.collect()
assert not earlier() and gc.get_threshold() == thresholds
"""


def test_only_later_objects_are_collected_until_the_tuning_is_undone():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)

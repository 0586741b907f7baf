"""The one place that tunes the garbage collector, for the processes whose pauses are latency.

A full collection stops the process while it scans every object, although most are imports and
connections that stay to the end. Measured on a 2.0 GHz core, with Python 3.11:

    process                            longest pause by default    tuned
    a node at 400 requests/s                              34 ms     5 ms
    the terminals at 3,000 requests/s                    159 ms    13 ms

A load test's verdict also uses it, because that holds thousands of rows at a time, and saves 6%.
Elsewhere, tuning saves too little: 0.1 to 0.2 s at a process's start, and 2% of a simulation.
"""

import gc
from contextlib import ExitStack


def tune_garbage_collector() -> ExitStack:
    """Never scan the objects that exist now, and collect rarely. Call it when set-up is done.

    A process that will discard what it has set up calls it in a `with` statement, which undoes it.
    """
    undo = ExitStack()
    undo.callback(gc.set_threshold, *gc.get_threshold())
    undo.callback(gc.unfreeze)
    gc.freeze()
    gc.set_threshold(20_000, 20, 50)  # Python 3.11's 700 would collect every few requests
    return undo

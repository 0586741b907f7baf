"""Drills on a user's own system, which Kessai never starts or stops.

The entry point is `runner`, which extends the runner of `loadtest.drills`. Read the modules in
this order:

1. `definition` reads a drill, and `time_limits` derives its time limits. `retries` is the
   built-in drill.
2. `runner` runs the drill, `nemesis` its faults, and `operations` its planned operations.
3. `commands` and `shell` run the user's commands, and `health` judges their exit codes.
"""

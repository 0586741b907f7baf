"""Runs the `Terminal` classes of a user's Locust file on a schedule (`kessai load -f`).

The entry point is `loader.Scenario`. Read the modules in this order:

1. `loader` runs the file. `refusals`, `processes` and `effects` refuse what cannot work.
2. `driver` gives each turn of the timetable to a `terminal`, which runs one Locust user.
3. `runner` and `threads` provide the environment that the file would have under Locust.
4. `failures` keeps the first failure, with the line of the user's code that caused it.
5. `blocking` measures for how long the scenario holds up all terminals.
"""

"""The Locust load generator: schedules, traffic, replays and thresholds.

The entry point is `generator.Generator`. A run has three kinds of process: the command, Locust,
and a child of Locust that sends the requests. Read the modules in that order:

1. In the command, `plan` describes the load, and `generator` starts Locust with that plan.
2. In Locust, `planned` is the locustfile. `locust_run` keeps the statistics, and `terminal_pool`
   starts the child, `terminal_process`.
3. In the child, `terminal_loop` runs the terminals. `schedule` and `timetable` say when a request
   is due, `sources` and `traffic` what it is, and `destination` where it goes.

`mix`, `rate_table`, `replay` and `scenario` supply a user's own traffic. `distributed` spreads a
plan over Locust workers, and `verdict` turns the thresholds of `kessai load` into checks.
"""

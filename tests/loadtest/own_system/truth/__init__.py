"""Tests the harness against a payment system that knows the truth.

A seed chooses a system and a run (`cases`). The system (`model`) records what really happened, and
`properties` compares Kessai's verdict with that record. `commands` runs the real command, either
as a user does or in virtual time (`virtual_time`, `one_process`). `shortcuts` restores known
mistakes in the harness, to show that the properties notice them.

    python -m tests.loadtest.own_system.truth 0 500     # the seeds from 0 to 499
    python -m tests.loadtest.own_system.truth 17 --keep FOLDER
"""

"""Sends payments to a user's own system, reads its books, and drills it.

The entry point is `books.system.OwnSystem`, which represents a system file to a command. Such a
file imports its classes from `kessai_client.system`. Read the packages in this order:

1. `sending` loads the file, and calls its methods for each request of the load.
2. `books` tries the system before the load, and lists its charges afterwards.
3. `drill` runs the user's commands as faults or planned operations during the load.

A run is judged from its evidence, by code that lives with the rest of its kind:

- In `loadtest.evidence`, `charges`, `wrong_charges` and `wrong_balances` compare the history with
  the bookings and balances. `customers` and `bursts` measure outages. `losses` and `operations`
  attribute wrong payments and outages to commands. `earlier_payments` judges the refunds and
  captures that cross an operation.
- In `loadtest.checkers`, `missing_charge`, `extra_charge` and others check one rule each.
- In `loadtest.verdicts`, `situations` and `causes` judge each situation and choose its advice.
  `claims` lists what was checked, and `decide` gives the verdict.

docs/own-system-design.md gives the reasons for this design.
"""

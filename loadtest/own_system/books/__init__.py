"""Tries a user's own system before a run, and lists its charges afterwards.

The entry point is `system.OwnSystem`. Read the modules in this order:

1. `system` represents the system to a command, and `trial` sends the trial payment.
2. `jobs`, `fork_server` and `instance` run the user's code outside the load.
3. `listing` and `rows` list the charges, with the help of `sent` and `late_bookings`. `repeats`
   sends payments again.
4. `checkpoint` lists between two operations, and `later_listing` after the run.
5. `bookkeeper` and `account_calls` open accounts, and read balances and totals.
"""

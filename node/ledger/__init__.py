"""The deterministic ledger: request validation, payment rules, tables and audits. No I/O.

`prechecks.build_admission` decides which refusal a terminal gets.
"""

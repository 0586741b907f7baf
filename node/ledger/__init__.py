"""The deterministic ledger: request validation, payment rules, tables and audits. No I/O."""

"""A load test as a pass or fail gate: its criteria, result and evidence (docs/load.md)."""

"""The design review: the same failures on several topologies, and what each change buys."""

"""Mutation testing: deliberate bugs that the simulator and the drills must detect.

Each mutant patches product code to break one rule of docs/protocol.md. `catalogue` lists them,
`seeds` runs them in the simulator, and `trials` runs them in drills on real processes.
"""

"""Checks Kessai's own protocol: simulation, model checking and mutants.

Each package has a command as its entry point. Read docs/protocol.md, and then:

1. `simulator` (`kessai sim`) runs the real code in virtual time, with faults drawn from a seed.
2. `model` (`kessai model`) explores every state of a small model, which shares no code with it.
3. `mutants` (`kessai mutants`) breaks one rule at a time, to show that the simulator and the
   drills notice.
"""

"""Answers why a drill passed or failed: evidence, measurements, checks, ruling and table.

The entry point is `evaluation.evaluate_folder`. Read the modules in this order:

1. `record` writes and reads the evidence folder, and `summary` condenses its event log.
2. `measurement` computes the figures, and runs the checkers of `loadtest.checkers`.
3. `checks` compares the figures with the thresholds, and adds a check for each checker.
4. `delays` repeats the checks without the delay that the machine or the load generator added.
5. `result.compute_verdict` decides the verdict, by the rules of `loadtest.verdicts.decide`.
6. `table` and the modules of rows display the decided checks. They decide nothing.

`verify` recomputes a sealed verdict. `format5` and `old_evidence` serve only earlier evidence.
"""

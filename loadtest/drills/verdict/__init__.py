"""The judge of drills and load tests: evidence, measurements, checks, ruling and table.

A load test is a drill without faults, whose `criteria` add a profile and perhaps a baseline.
The entry point is `evaluation.evaluate_folder`. Read the modules in this order:

1. `record` writes and reads the evidence folder, and `summary` condenses its event log.
2. `intentions` finds the refusals and declines that are no errors.
3. `measurement` computes the figures, and runs the checkers of `loadtest.checkers`. `rates`,
   `ramp`, `capacity` and `baseline` have the parts that only some runs need.
4. `checks` compares the figures with the thresholds, and adds a check for each checker.
5. `delays` repeats the checks without the delay that the machine or the load generator added.
6. `result.compute_verdict` decides the verdict, by the rules of `loadtest.verdicts.decide`.
7. `table` and the modules of rows display the decided checks. They decide nothing.

`verify` recomputes a sealed verdict. `old_evidence` reads that of earlier releases.
"""

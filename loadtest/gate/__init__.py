"""The runner of load tests, whose evidence `loadtest.drills.verdict` judges."""

"""Drill, load test and developer commands. `loadtest.cli.main` mounts them."""

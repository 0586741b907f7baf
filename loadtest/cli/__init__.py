"""Drill, load test and developer commands. `loadtest.command_line` mounts them."""

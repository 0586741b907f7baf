"""Operator commands and shared CLI conventions. `loadtest.cli.main` mounts the commands."""

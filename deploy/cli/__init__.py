"""Operator commands and shared CLI conventions. `loadtest.command_line` mounts the commands."""

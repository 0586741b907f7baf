"""Operator commands and shared CLI conventions. `loadtest.cli.main` mounts the commands.

A command parses options and prints results. Its decisions are in `deploy.operations`,
`deploy.backup` or the client library.
"""

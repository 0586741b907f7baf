"""Drill, load test and developer commands. `loadtest.cli.main` mounts them.

This package also supplies `cutover` with its rehearsal and test payments, `console` with its drill
page, and `incident` with the drills' events and the report template.
"""

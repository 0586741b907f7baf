"""Failure drills: their files, steps, faults, runner and verdict."""

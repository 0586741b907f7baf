"""Drill steps other than faults: waits, assertions and load changes, by subject.

Each step is a callable class. Its tag is the value of `do` in a drill file, its fields are the
other keys, and its docstring is printed by `kessai drill steps`.
"""

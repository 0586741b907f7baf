"""Random game days: drills of overlapping faults, generated from a seed (docs/game-days.md).

`menu` lists the faults to choose from, `budget` decides which of them may overlap, and `generator`
turns a seed into steps. `drill_file` writes those as an ordinary drill, which the usual runner
runs. `blind` withholds the faults from a trainee until the end.
"""

"""The commands that run or describe drills, and their shared options."""

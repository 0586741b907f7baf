"""What must hold for the review's headline, whatever the prices, the targets and the runs.

`centres.py` draws a payment centre from a seed, and lets the review decide for it. `rules.py` has
the laws. They compute what they expect from the drawn figures, the written topology and other
reviews of the same centre, and never call the code that decides.
"""

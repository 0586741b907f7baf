"""The verdict engine that drills and load tests share (docs/verdicts.md). It is internal.

`metrics` declares what can be measured. A run turns its thresholds and events into `checks`, and
`decide` rules on them. Text is made from the decided checks, and nothing is decided from text.
"""

"""Drill reports, as a self-contained HTML page and as JSON.

`build` turns one drill's evidence into a report model, `compare` tabulates several, and `page` and
`charts` render them. Reports show the sealed verdict and never recompute it.
"""

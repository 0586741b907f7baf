"""Small payment systems to drill with `--system`, and a template for a system of your own.

`kessai drill new` copies them. An example's files import each other by their full names, so that
they are type-checked here. The copy imports its neighbours instead, so that edits take effect.
"""

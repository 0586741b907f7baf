"""The files that `kessai drill new NAME.py` writes."""

"""`kessai validate`: checks input files with the readers that the other commands use."""

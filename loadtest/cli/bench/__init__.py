"""`kessai bench`, with a module for each subcommand."""

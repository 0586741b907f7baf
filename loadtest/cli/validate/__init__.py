"""`kessai validate`: checks input files with the readers that the other commands use."""

from loadtest.cli.validate.command import validate as validate

"""Runs `kessai` in the test's process."""

from click.testing import CliRunner

from kessai import main


def kessai(*arguments):
    return CliRunner().invoke(main, list(map(str, arguments)), catch_exceptions=False)

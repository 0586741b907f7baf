"""Runs `kessai` in the test's process."""

from subprocess import CompletedProcess

from click.testing import CliRunner

from kessai import main


def kessai(*arguments, typed=None):
    return CliRunner().invoke(main, list(map(str, arguments)), typed, catch_exceptions=False)


def run_in_process(*arguments):
    """Do the same, and return the result as `subprocess.run` would."""
    result = kessai(*arguments)
    return CompletedProcess(arguments, result.exit_code, result.stdout, result.stderr)

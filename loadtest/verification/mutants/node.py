"""Runs a node with a mutant applied.

Usage: `python -m loadtest.verification.mutants.node SETTINGS.json --mutant NAME`. Other arguments
are passed to the node.
"""

import argparse
import sys

from loadtest.verification.mutants import catalogue
from loadtest.verification.mutants.mutant import applied
from node.__main__ import main as settle


def main() -> int:
    """Run the mutated node and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m loadtest.verification.mutants.node", description=__doc__
    )
    names = [each.name for each in catalogue.MUTANTS]
    parser.add_argument("--mutant", required=True, choices=names)
    arguments, sys.argv[1:] = parser.parse_known_args()
    with applied(catalogue.find(arguments.mutant)):
        return settle()


if __name__ == "__main__":
    sys.exit(main())

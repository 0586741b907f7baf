"""The list of all mutants, with lookup by name."""

from typing import Final

from loadtest.verification.mutants import (
    acquirers,
    durability,
    liveness,
    membership,
    quorums,
    retention,
    settlement,
)
from loadtest.verification.mutants.mutant import Mutant

MUTANTS: Final = tuple(
    each
    for module in (durability, quorums, membership, liveness, settlement, acquirers, retention)
    for each in vars(module).values()
    if isinstance(each, Mutant)
)
SIMULATED: Final = tuple(each for each in MUTANTS if each.simulated)
DRILLED: Final = tuple(each for each in MUTANTS if each.drill)
"""The mutants that a drill must detect."""


def find(name: str) -> Mutant:
    """Return the mutant with this name. Raises `KeyError`."""
    return {each.name: each for each in MUTANTS}[name]

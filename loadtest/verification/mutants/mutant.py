"""Defines mutants and applies them by patching module and class attributes."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Patch:
    """Replaces attribute `name` of a module or class (`owner`) with `into`."""

    owner: object
    name: str
    into: object


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug that breaks one `rule` of docs/protocol.md; `wrong` describes it.

    `profiles` limits the seed search to those fault profiles (empty: all). `drill` names a file in
    loadtest/verification/mutants/drills in which `checker` must fail; failing another check is not
    enough. `simulated` is False for code that the simulator does not run, such as SQLite storage.
    `acquirers` and `retention` select the simulations with those options.
    """

    name: str
    rule: str
    wrong: str
    changes: list[Patch]
    profiles: tuple[str, ...] = ()
    drill: str = ""
    checker: str = ""
    simulated: bool = True
    acquirers: bool = False
    retention: bool = False

    def also(self, name: str, *owners: object) -> Callable[[object], object]:
        """Return a decorator that makes this deliberate bug replace one more attribute.

        The patch replaces `name` on each of `owners`.
        """

        def add_patch(into: object) -> object:
            """Register the decorated object as one more monkey patch of this mutant."""
            self.changes.extend(Patch(owner, name, into) for owner in owners)
            return into

        return add_patch


def mutant(
    rule: str,
    name: str,
    *owners: object,
    profiles: tuple[str, ...] = (),
    drill: str = "",
    checker: str = "",
    simulated: bool = True,
    acquirers: bool = False,
    retention: bool = False,
) -> Callable[[object], Mutant]:
    """Return a decorator that turns a function into a deliberate bug to monkey-patch in.

    The mutant replaces `name` on each of `owners`.
    The function's name and docstring become the mutant's name and description. The docstring's
    prefix "Mutant: ", which tells readers that the code is wrong on purpose, is left out.
    """

    def make_mutant(into: object) -> Mutant:
        """Build a `Mutant` that takes its name and description from the decorated function."""
        called = getattr(into, "__name__", "").replace("_", "-")
        wrong = " ".join((inspect.getdoc(into) or "").split()).removeprefix("Mutant: ").rstrip(".")
        wrong = wrong[:1].lower() + wrong[1:]
        made = Mutant(
            name=called,
            rule=rule,
            wrong=wrong,
            changes=[],
            profiles=profiles,
            drill=drill,
            checker=checker,
            simulated=simulated,
            acquirers=acquirers,
            retention=retention,
        )
        made.also(name, *owners)(into)
        return made

    return make_mutant


@contextmanager
def applied(mutant: Mutant) -> Iterator[None]:
    """Apply a mutant to this process for the duration of the block. Apply one at a time.

    Raises `KeyError` if a patched attribute no longer exists.
    """
    kept = [(each, vars(each.owner)[each.name]) for each in mutant.changes]
    try:
        for each in mutant.changes:
            setattr(each.owner, each.name, each.into)
        yield
    finally:
        for each, former in reversed(kept):
            setattr(each.owner, each.name, former)

"""Works out which methods and situations a run on a user's own system can use."""

from __future__ import annotations

from collections.abc import Iterable

from deploy.inputs.values import InputError
from loadtest.client.request import Type
from loadtest.evidence.charges import METHODS, SystemFile
from loadtest.evidence.situations import (
    ABOUT_CAPTURES,
    ABOUT_REFUNDS,
    ABOUT_RETRIES,
    ABOUT_REVERSALS,
    Situation,
)
from loadtest.load.mix import Mix


def check_mix(mix: Mix) -> None:
    """Raise `InputError` if a mix has anything that only a Kessai cluster takes."""
    for share in mix.payments:
        if share.type not in METHODS or share.type == Type.REVERSAL:
            raise InputError(
                f"a mix for --system has sales, refunds, authorisations and captures, but no "
                f"{Type(share.type).name.lower().replace('_', '-')}"
            )
    if any(mix.calls.values()) or mix.declined_percent or mix.repeated_percent:
        raise InputError("a mix for --system has no calls, declined_percent or repeated_percent")


def list_methods(file: SystemFile, mix: Mix | None, *, provokes: bool) -> tuple[str, ...]:
    """Return the optional methods that a run uses. Raises `InputError` if the file lacks one."""
    used = {METHODS[share.type] for share in mix.payments if share.weight} if mix else set()
    used.discard("pay")
    _require(file, used, "the mix")
    if provokes:
        used.update(file.methods)
        if "authorise" in used:
            _require(file, ["capture"], "a file with authorise")
    if "capture" in used:
        _require(file, ["authorise"], "a capture")
        used.add("authorise")
    return tuple(sorted(used))


def _require(file: SystemFile, methods: Iterable[str], user: str) -> None:
    for method in sorted(set(methods).difference(file.methods)):
        raise InputError(f"{file.path}: {user} needs a method {method}(self, payment)")


def list_situations(file: SystemFile) -> tuple[Situation, ...]:
    """Return every situation that the file's terminals can cause."""
    groups = {
        ABOUT_RETRIES: file.sends_again,
        ABOUT_REVERSALS: file.on_unknown == "reverse",
        (Situation.GIVING_UP,): file.on_unknown == "give up",
        ABOUT_REFUNDS: "refund" in file.methods,
        ABOUT_CAPTURES: "capture" in file.methods,
    }
    possible = (each for group, is_possible in groups.items() if is_possible for each in group)
    return Situation.SAME_AMOUNT, *possible

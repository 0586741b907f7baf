"""Works out which methods and situations a run on a user's own system can use."""

from collections.abc import Collection, Iterable

from deploy.inputs.values import InputError, did_you_mean
from loadtest.client.request import Type
from loadtest.evidence.charges import METHODS, SystemFile
from loadtest.evidence.situations import (
    ABOUT_ACCOUNTS,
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


def list_methods(
    file: SystemFile, mix: Mix | None, situations: Collection[Situation] = ()
) -> tuple[str, ...]:
    """Return the optional methods that a run uses. Raises `InputError` if the file lacks one."""
    used = {METHODS[share.type] for share in mix.payments if share.weight} if mix else set()
    used.discard("pay")
    require_methods(file, used, "the mix")
    for method, group in (("refund", ABOUT_REFUNDS), ("capture", ABOUT_CAPTURES)):
        if any(each in group for each in situations):
            used.add(method)
    if "capture" in used:
        require_methods(file, ["authorise"], "a capture")
        used.add("authorise")
    return tuple(sorted(used))


def require_methods(file: SystemFile, methods: Iterable[str], user: str) -> None:
    """Raise `InputError` unless the file has these optional methods, which `user` needs."""
    for method in sorted(set(methods).difference(file.methods)):
        raise InputError(f"{file.path}: {user} needs a method {method}(self, payment)")


def parse_situations(names: Iterable[str]) -> set[Situation]:
    """Return the situations with these names. Raises `InputError`."""
    unprovoked = Situation.ORDINARY, Situation.OVERLAPPING_REPEAT
    known = [each.value for each in Situation if each not in unprovoked]
    for name in names:
        if name not in known:
            hint = did_you_mean(name, known) or f"; the situations are {', '.join(known)}"
            raise InputError(f"unknown situation {name!r}{hint}")
    return set(map(Situation, names))


def choose_situations(
    file: SystemFile, only: Collection[str], skip: Collection[str]
) -> tuple[Situation, ...]:
    """Return the situations that a drill provokes. Raises `InputError`."""
    possible = list_situations(file)
    wanted, unwanted = parse_situations(only), parse_situations(skip)
    for each in sorted(wanted.difference(possible)):
        raise InputError(f"{file.path} cannot cause {each}, but only {', '.join(possible)}")
    chosen = tuple(e for e in possible if e in (wanted or possible) and e not in unwanted)
    if not chosen:
        raise InputError("every situation is left out, so the drill would test nothing")
    return chosen


def list_situations(file: SystemFile) -> tuple[Situation, ...]:
    """Return every situation that the file's terminals can cause. Raises `InputError`."""
    if "authorise" in file.methods:
        require_methods(file, ["capture"], "a file with authorise")
    groups = {
        ABOUT_RETRIES: file.sends_again,
        ABOUT_REVERSALS: file.on_unknown == "reverse",
        (Situation.GIVING_UP,): file.on_unknown == "give up",
        ABOUT_ACCOUNTS: file.has_accounts,
        ABOUT_REFUNDS: "refund" in file.methods,
        ABOUT_CAPTURES: "capture" in file.methods,
    }
    possible = (each for group, is_possible in groups.items() if is_possible for each in group)
    return Situation.SAME_AMOUNT, *possible

"""Calls a user's `open_account`, `balance` and `totals`, and checks what they return."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from deploy.inputs.values import InputError
from kessai_client.system import Outcome, Reply
from loadtest.evidence.accounts import Account
from loadtest.own_system.books.instance import Instance
from loadtest.own_system.books.rows import describe_amount, to_minor_units
from loadtest.own_system.sending.loader import (
    check_reply,
    describe_type,
    is_one_line,
    running_user_code,
)

_MAX_TOTALS: Final = 100
_MAX_NAME_LENGTH: Final = 64


def open_accounts(system: Instance, path: Path, accounts: Iterable[Account]) -> tuple[Account, ...]:
    """Return the accounts under the names that the system uses. Raises `InputError`."""
    opened: dict[str, Account] = {}
    for account in accounts:
        with running_user_code(path, f"open_account, with a balance of {account.opening:,},"):
            returned = system.ask("open_account", account.name, account.opening)
        name = account.name
        if isinstance(returned, Outcome | Reply):  # anything else is a library's own result
            reply = check_reply(path, "open_account", returned)
            if reply.outcome is not Outcome.APPROVED:
                raise InputError(
                    f"{path}: open_account returned {reply.outcome} for a balance of "
                    f"{account.opening:,}"
                )
            name = reply.reference or name
        if name in opened:
            raise InputError(f"{path}: open_account returned one reference for two accounts")
        opened[name] = replace(account, name=name)
    return tuple(opened.values())


def read_balances(system: Instance, path: Path, accounts: Iterable[Account]) -> dict[str, int]:
    """Return each account's balance. Raises `InputError`."""
    balances = {}
    for account in accounts:
        with running_user_code(path, "balance"):
            returned = system.ask("balance", account.name)
        balances[account.name] = _to_amount(returned, f"{path}: balance({account.name!r}) returned")
    return balances


def read_totals(system: Instance, path: Path) -> dict[str, int]:
    """Return the totals by their names. Raises `InputError`."""
    with running_user_code(path, "totals"):
        returned = system.ask("totals")
        totals = dict(returned) if isinstance(returned, Mapping) else None
    if totals is None or len(totals) > _MAX_TOTALS:
        raise InputError(
            f"{path}: totals returned {describe_type(returned)}; expected a dict of at most "
            f'{_MAX_TOTALS} sums, such as {{"merchant": 1234}}'
        )
    for name in totals:
        if not (isinstance(name, str) and is_one_line(name) and 0 < len(name) <= _MAX_NAME_LENGTH):
            raise InputError(
                f"{path}: totals must name each sum with one line of at most {_MAX_NAME_LENGTH} "
                "characters"
            )
    return {
        name: _to_amount(value, f"{path}: the total {name!r} is") for name, value in totals.items()
    }


def _to_amount(value: object, subject: str) -> int:
    if (amount := to_minor_units(value)) is None:
        hint = ". SQL's sum of no rows is NULL, so write coalesce(sum(amount), 0)"
        raise InputError(
            f"{subject} {describe_amount(value)}; expected a whole number of minor units"
            + (hint if value is None else "")
        )
    return amount

"""What a run records about the accounts and totals of a user's own system."""

import enum
from typing import Final

import msgspec

OPENING: Final = "accounts.json"
READING: Final = "balances.json"

NO_ACCOUNT: Final = "none"
"""The `card_token` of a request that spends from no account. Otherwise it is the account's name."""

SMALL_BALANCE: Final = 2_000
SMALL_SALES: Final = (1_200, 1_300)
"""Each fits `SMALL_BALANCE`, and both together do not."""

WORKERS_TRIAL: Final = "trial payment of "
"""Begins the name of a mark, and the amount follows. That payment moves the totals too."""


class Use(enum.StrEnum):
    """What spends from an account.

    Authorisations have their own, because a hold may or may not reduce a balance.
    """

    SALES = "sales"
    HOLDS = "holds"
    OVERSPENDING = "overspending"
    TRIAL = "trial"


class Account(msgspec.Struct, frozen=True):
    """An account that Kessai has opened with the balance `opening`."""

    name: str
    opening: int
    use: Use


class Opening(msgspec.Struct, frozen=True):
    """The accounts of a run, and the totals before its first payment."""

    accounts: tuple[Account, ...] = ()
    totals: dict[str, int] = {}


class Reading(msgspec.Struct, frozen=True):
    """The balances and totals that go with one list of charges, or the `problem` in reading them.

    `other_trials` is what the command's own trial payments have charged since the opening.
    """

    balances: dict[str, int] = {}
    totals: dict[str, int] = {}
    other_trials: int = 0
    problem: str = ""


NOT_READ: Final = Reading(problem="the balances and totals were not read")

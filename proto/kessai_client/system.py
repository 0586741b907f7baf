"""What you write to load-test and drill a payment system of your own (docs/system-file.md).

`kessai` exports every name in `__all__`. They are defined here, and import only the standard
library, because a user's project may have a package of its own that is called `loadtest`.
"""

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Literal

__all__ = [
    "Commands",
    "Outcome",
    "Payment",
    "Reply",
    "System",
    "WithAccounts",
    "WithPreparation",
    "WithTotals",
]


class Outcome(enum.Enum):
    """The reply to one request. DECLINED promises that nothing was, or will be, charged."""

    APPROVED = "approved"
    DECLINED = "declined"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Reply:
    """An outcome with the system's own id for the payment. Both texts enter the evidence."""

    outcome: Outcome

    reference: str = ""
    """Up to 255 characters. Two different ones for one payment are a duplicate."""

    note: str = ""
    """For the report, such as the server that answered. The first 200 characters are kept."""


@dataclass(frozen=True, slots=True)
class Payment:
    """One sale, refund, authorisation or capture."""

    id: str
    """Twelve capitals and digits, as in ISO 8583 field 37. A retry or reversal has the same."""

    amount: int
    """In the currency's smallest unit, and above zero."""

    terminal: int
    """The number of the terminal that sends it, from 0."""

    is_repeat: bool = False
    """Whether the system may have received this request before."""

    original_id: str = ""
    """The id of the sale that is refunded, or of the authorisation that is captured."""

    original_reference: str = ""
    """The `reference` with which the system approved that payment."""

    account: str = ""
    """Under `WithAccounts`, the account that pays. A refund or a capture has its original's."""

    prepared: Any = field(default=None, compare=False, repr=False)
    """Under `WithPreparation`, what `prepare` returned for this payment, or for its original."""


@dataclass(frozen=True, slots=True)
class Commands:
    """The shell commands of one fault. They run in the folder of the system's file.

    Without `repair`, they are a planned operation, such as a cutover, which Kessai never undoes.
    """

    inject: str
    """Causes the fault, or does the operation, and exits."""

    repair: str = ""
    """Undoes the fault, and exits. It also runs if `inject` has failed."""

    healthy: str = ""
    """Required. Exits with 0 only if the system is whole, with its replicas on one primary."""

    active: str = ""
    """Exits with 0 only during the fault, or once the operation has taken effect.

    A drill needs it for an operation, and for a fault that leaves the system healthy.
    """


class System:
    """One connection to your system. Its file defines exactly one subclass.

    An instance stays on one thread, makes one call at a time, and is dropped after an unknown
    outcome. An exception in `__init__` means that nothing was sent. An exception while it
    sends, or no reply within `timeout_s`, means `Outcome.UNKNOWN`.

    If `pay` is an `async def`, all instances share one event loop, and any method may be one too.
    An `async def connect(self)` then runs after `__init__`, and counts as part of it.

    Two settings go into the class statement, as in `class Bank(System, retries=2)`:

    - `retries`: how often a terminal retries before it reverses or gives up. By default, never.
    - `connection`: "pool" if the terminals share the instances, which is the default, or
      "terminal" if each has its own.
    """

    on_unknown: ClassVar[Literal["retry", "reverse", "give up"]]
    """What your real terminals do after an unknown outcome. It has no default."""

    # These have no value here, so that they hide no attribute of an earlier file.
    connection: ClassVar[Literal["pool", "terminal"]]
    """The earlier form of the class keyword."""

    retries: ClassVar[int]
    """The earlier form of the class keyword. It is ignored if the class itself uses it."""

    terminal: int
    """With `connection="terminal"`, the terminal's number. It is set before `__init__` runs."""

    name: ClassVar[str] = ""
    """The name for reports and for `--confirm`. By default, the file's name without `.py`."""

    timeout_s: ClassVar[float] = 2.0
    """How long a terminal waits for a connection, and then for a reply."""

    settle_s: ClassVar[float] = 1.0
    """How long a booking normally takes to appear in `charges`, while the system is healthy."""

    recover_s: ClassVar[float] = 60.0
    """How long a fault's command can take, and then the system to become healthy.

    It is also how long Kessai waits for a missing booking, or for an answer to a repeat.
    """

    faults: ClassVar[Mapping[str, Commands]] = {}
    """The faults and planned operations that a drill can name."""

    __class_keywords__: ClassVar[Mapping[str, object]] = {}

    def __init_subclass__(
        cls,
        *,
        retries: int | None = None,
        connection: Literal["pool", "terminal"] | None = None,
        **others: object,
    ) -> None:
        later = cls.__mro__[cls.__mro__.index(System) + 1 : -1]
        if others and all(base.__module__ == __name__ for base in later):  # none can take them
            raise TypeError(
                f"{', '.join(others)} is not a keyword of System. Its keywords are retries and "
                "connection; everything else goes into the body of the class"
            )
        super().__init_subclass__(**others)
        keywords = {"retries": retries, "connection": connection}
        given = {name: value for name, value in keywords.items() if value is not None}
        cls.__class_keywords__ = {**cls.__class_keywords__, **given}

    def pay(self, payment: Payment) -> Outcome | Reply:
        """Send one sale, once. Do not retry here."""
        raise NotImplementedError

    def reverse(self, payment: Payment) -> Outcome | Reply:
        """Send one reversal, once. Only terminals that "reverse" need this.

        APPROVED promises that the sale is not charged and never will be, even if it arrives later.
        """
        raise NotImplementedError

    def charges(self, prefix: str) -> Iterable[tuple[str, int]]:
        """List the id and amount of every booking whose id starts with `prefix`.

        List a duplicate twice, and a reversal or a refund with a negative amount. A refund or a
        capture has its own id. A `reference` may stand for an id, and other ids are ignored.
        """
        raise NotImplementedError

    def close(self) -> None:
        """Release the connection. Optional."""

    if TYPE_CHECKING:  # at run time, these would hide the methods of a second base class

        def refund(self, payment: Payment) -> Outcome | Reply:
            """Give back an amount of the sale `original_id`. Optional, and always retried."""
            raise NotImplementedError

        def authorise(self, payment: Payment) -> Outcome | Reply:
            """Reserve an amount, which books nothing. Optional."""
            raise NotImplementedError

        def capture(self, payment: Payment) -> Outcome | Reply:
            """Charge an amount of the authorisation `original_id`. Optional, and always retried."""
            raise NotImplementedError

        def look_up(self, payment_id: str) -> Iterable[int]:
            """List the amount of every booking with this id, in place of `charges`.

            Kessai asks for each id that it has sent. List nothing for an id that is not found.
            """
            raise NotImplementedError


class WithAccounts:
    """Add this to a `System` whose payments spend from balances, such as wallets or gift cards.

    No account may be overdrawn, and each balance must equal its opening less its net charges.
    """

    if TYPE_CHECKING:

        def open_account(self, account: str, balance: int) -> object:
            """Create an account with this balance. Its name is twelve capitals and digits.

            If your system chooses the name, return `Reply(Outcome.APPROVED, reference=name)`.
            """
            raise NotImplementedError

        def balance(self, account: str) -> int:
            """Return an account's balance, with or without its open authorisations."""
            raise NotImplementedError


class WithTotals:
    """Add this to a `System` that keeps sums of its charges, such as a merchant's balance.

    Each sum must move by the run's net charges, so nobody else may pay into it meanwhile.
    """

    if TYPE_CHECKING:

        def totals(self) -> Mapping[str, int]:
            """Return each sum by a name of your choice."""
            raise NotImplementedError


class WithPreparation:
    """Add this to a `System` that needs a basket or a payment intent before it can be paid."""

    if TYPE_CHECKING:

        def prepare(self, payment: Payment) -> object:
            """Make what a sale or an authorisation needs, and charge nothing.

            Every attempt gets the result as `payment.prepared`, so it must be picklable. It is
            called once for each payment, and again only after it has failed.
            """
            raise NotImplementedError

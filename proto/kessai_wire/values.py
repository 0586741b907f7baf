"""The enums and field values that clients and nodes share.

Log entries and ledger rows store these numbers and field orders, so neither may change.
"""

import datetime
import enum
from typing import Final

import msgspec

JST: Final = datetime.timezone(datetime.timedelta(hours=9), "JST")
"""Japan time, which decides business dates. It has no daylight saving time."""


class Service(enum.IntEnum):
    """The seven services; numbers as in proto/settlement.proto."""

    CREDIT = 1
    UNIONPAY = 2
    J_DEBIT = 3
    E_MONEY = 4
    POINT = 5
    COUPON = 6
    DCC = 7


class Type(enum.IntEnum):
    """Transaction types; 1 to 12 as in proto/settlement.proto.

    CLOSE has its own RPC. The rest are internal commands of the server: ORDER is a control command,
    ARCHIVE deletes archived records, and the others record what has become of a message to an
    acquirer.
    """

    AUTHORISE = 1
    CAPTURE = 2
    SALE = 3
    VOID = 4
    REFUND = 5
    REVERSAL = 6
    TOP_UP = 7
    BALANCE = 8
    EARN = 9
    REDEEM = 10
    CANCEL = 11
    ADVICE = 12
    CLOSE = 20
    ORDER = 30
    RESOLVE = 31
    ACKNOWLEDGE = 32
    HOLD = 33
    RESEND = 34
    DISMISS = 35
    REVERSE_AGAIN = 36
    ARCHIVE = 37


class CardWrite(enum.IntEnum):
    """The result of an e-money terminal's write to the card; UNKNOWN is 処理未了."""

    NONE = 0
    UNKNOWN = 1
    WRITTEN = 2
    NOT_WRITTEN = 3


class State(enum.IntEnum):
    """A transaction's lifecycle state; numbers as in proto/settlement.proto."""

    AUTHORISED = 1
    CAPTURED = 2
    VOIDED = 3
    REFUNDED = 4
    REVERSED = 5
    EXPIRED = 6
    DECLINED = 7
    UNKNOWN = 8
    NOT_DONE = 9
    DONE = 10


class Dcc(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The cardholder's amount and currency in a dynamic currency conversion (DCC) payment.

    `rate` is a decimal string, in card currency per JPY.
    """

    card_amount_minor: int
    card_currency: str
    rate: str


class ServiceTotal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One service's totals since the last close; amounts in minor units."""

    service: int
    count: int = 0
    captured_minor: int = 0
    voided_minor: int = 0
    refunded_minor: int = 0

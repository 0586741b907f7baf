"""Requests, their idempotency keys and business dates (取引日, as YYYYMMDD integers)."""

import datetime
import enum
from typing import Final

import msgspec

JST: Final = datetime.timezone(datetime.timedelta(hours=9), "JST")
"""The time zone of business dates. The checkers use it, and must not import `kessai_wire`."""

STAN_MAX: Final = 999_999
"""The largest system trace audit number. The next one is 1."""


def date_of(moment: datetime.date) -> int:
    """Return the date as YYYYMMDD, without converting its time zone."""
    return int(f"{moment:%Y%m%d}")


def following(date: int) -> int:
    """Return the next business date. Raises `ValueError` for an invalid one."""
    day = datetime.datetime.strptime(f"{date:08d}", "%Y%m%d") + datetime.timedelta(days=1)
    return date_of(day)


class Type(enum.IntEnum):
    """Transaction types; NONE where a request is not a transaction."""

    NONE = 0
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


class CardWrite(enum.IntEnum):
    """Whether an e-money terminal has updated the card; UNKNOWN is 処理未了."""

    NONE = 0
    UNKNOWN = 1
    WRITTEN = 2
    NOT_WRITTEN = 3


class Call(enum.StrEnum):
    """The RPC that carries a request."""

    SETTLE = "settle"
    CLOSE = "close"
    INTERIM = "interim"
    INQUIRE = "inquire"
    LIST_NODES = "list-nodes"


TYPE_NAMES: Final[dict[int, tuple[str, str]]] = {
    Type.AUTHORISE: ("authorisation", "オーソリ"),
    Type.CAPTURE: ("capture", "売上確定"),
    Type.SALE: ("sale", "売上"),
    Type.VOID: ("void", "取消"),
    Type.REFUND: ("refund", "返品"),
    Type.REVERSAL: ("reversal", "障害取消"),
    Type.TOP_UP: ("top-up", "チャージ"),
    Type.BALANCE: ("balance", "残高照会"),
    Type.EARN: ("points earned", "ポイント付与"),
    Type.REDEEM: ("redemption", "利用"),
    Type.CANCEL: ("cancellation", "取消"),
    Type.ADVICE: ("card write advice", "処理結果通知"),
}

# ISO 8583: 01xx authorisation, 02xx financial, 04xx reversal, 05xx reconciliation.
_MESSAGE_CLASS: Final[dict[int, str]] = {
    Type.AUTHORISE: "0100",
    Type.BALANCE: "0100",
    Type.SALE: "0200",
    Type.REFUND: "0200",
    Type.TOP_UP: "0200",
    Type.EARN: "0200",
    Type.REDEEM: "0200",
    Type.CAPTURE: "0220",
    Type.ADVICE: "0220",
    Type.REVERSAL: "0400",
    Type.VOID: "0420",
    Type.CANCEL: "0420",
}
_CLOSE_CLASS: Final = "0500"

PAYS: Final = frozenset({Type.SALE, Type.AUTHORISE, Type.REDEEM})
"""Types that charge a customer, who can also pay by other means."""
REVERSIBLE: Final = PAYS | {Type.TOP_UP, Type.EARN}


class Dcc(msgspec.Struct, frozen=True):
    """A currency conversion offer; `rate` is decimal text, in card currency per JPY."""

    card_amount_minor: int
    card_currency: str
    rate: str


class Total(msgspec.Struct, frozen=True):
    """A terminal's totals for one service since its last daily close."""

    service: int
    count: int = 0
    captured_minor: int = 0
    voided_minor: int = 0
    refunded_minor: int = 0


class Request(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A complete request, as it is journaled and retried.

    Reads have no idempotency key. INQUIRE names the key to look up in `target`. A journaled client
    gives each new transaction a random `nonce`, which tells it from an equal one with its key.
    """

    merchant: str
    terminal: str
    business_date: int
    stan: int = 0
    call: Call = Call.SETTLE
    service: int = 0
    type: int = 0
    brand: str = ""
    amount_minor: int = 0
    currency: str = "JPY"
    card_token: str = ""
    card_last4: str = ""
    original_key: str = ""
    dcc: Dcc | None = None
    card_write: int = 0
    memo: str = ""
    expected: tuple[Total, ...] = ()
    target: str = ""
    nonce: int = 0

    @property
    def key(self) -> str:
        """The idempotency key; empty for calls that only read."""
        if self.call is Call.SETTLE:
            return derive_key(self.terminal, self.business_date, self.stan, self.type)
        if self.call is Call.CLOSE:
            return f"{self.terminal}.{self.business_date:08d}.{self.stan:06d}.{_CLOSE_CLASS}"
        return ""

    def has_same_content(self, other: Request) -> bool:
        """Whether `other` has this request's key, and the content that a retry must have."""
        return (
            msgspec.structs.replace(
                self, memo=other.memo, card_last4=other.card_last4, nonce=other.nonce
            )
            == other
        )

    def to_json(self) -> str:
        """Serialise the request for storage. Later releases can read it."""
        return msgspec.json.encode(self).decode()

    @classmethod
    def from_json(cls, text: str | bytes) -> Request:
        """Read the result of `to_json`. Raises `ValueError` if it is not a request."""
        try:
            request = msgspec.json.decode(text, type=cls)
            fields = msgspec.json.decode(text, type=dict[str, msgspec.Raw])
        except msgspec.MsgspecError as error:
            raise ValueError(f"not a stored request: {error}") from None
        if unknown := fields.keys() - cls.__struct_fields__:  # dropping it would change the request
            raise ValueError(f"not a stored request: unknown field {min(unknown)!r}")
        return request


def derive_key(terminal: str, business_date: int, stan: int, type_: int) -> str:
    """Join the terminal, YYYYMMDD date, STAN and message class by dots into an idempotency key."""
    return f"{terminal}.{business_date:08d}.{stan:06d}.{_MESSAGE_CLASS[type_]}"

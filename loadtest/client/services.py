"""The payment services, with their display names and traffic profiles."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from loadtest.client.request import Call, Request, Type

DECLINE_ENDINGS: Final = ("DECLINE05", "NOFUNDS51", "EXPIRED54", "LIMIT61")
"""Documented endings of card tokens that the centre declines, with the response code at the end."""

DECLINE_MEMO: Final = "meant to be declined"
"""The memo of a request that has no test card, but whose sender expects a decline."""


@dataclass(frozen=True, slots=True)
class Facts:
    """A service's display names and traffic profile. Amounts are in yen or points.

    `amounts` is the typical and the maximum purchase. `traffic` is each type's share per thousand
    requests. `probe` is a request that is always approved while the service is available. `top_ups`
    lists top-up amounts, for services with stored value.
    """

    number: int
    name: str
    name_ja: str
    brands: tuple[str, ...] = ()
    amounts: tuple[int, int] = (0, 0)
    traffic: Mapping[Type, int] = field(default_factory=dict)
    probe: tuple[Type, int] = (Type.NONE, 0)
    top_ups: tuple[int, ...] = ()


class Service(enum.IntEnum):
    """A payment service, numbered as on the wire. ALL is for closes and interim totals."""

    facts: Facts

    def __new__(cls, facts: Any) -> Service:  # Facts; but `Service(1)` is well typed, too
        """Create a payment service's enum member, with its number as the value and its `facts`."""
        member = int.__new__(cls, facts.number)
        member._value_ = facts.number
        member.facts = facts
        return member

    ALL = Facts(0, "all services", "全サービス")
    CREDIT = Facts(
        1,
        "credit card",
        "クレジットカード",
        brands=("VISA", "VISA", "JCB", "JCB", "MASTERCARD", "AMEX", "DINERS"),
        amounts=(4200, 300_000),
        traffic={
            Type.SALE: 300,
            Type.AUTHORISE: 80,
            Type.CAPTURE: 60,
            Type.REVERSAL: 3,
            Type.VOID: 8,
            Type.REFUND: 7,
        },
        probe=(Type.SALE, 4_980),
    )
    UNIONPAY = Facts(
        2,
        "UnionPay",
        "銀聯",
        brands=("UNIONPAY",),
        amounts=(9800, 500_000),
        traffic={Type.SALE: 55, Type.VOID: 2, Type.REFUND: 1},
        probe=(Type.SALE, 12_800),
    )
    J_DEBIT = Facts(
        3,
        "J-Debit",
        "J-Debit",
        brands=("BANK-0001", "BANK-0005", "BANK-0009", "BANK-9900"),
        amounts=(3600, 100_000),
        traffic={Type.SALE: 60, Type.REFUND: 1},
        probe=(Type.SALE, 3_300),
    )
    E_MONEY = Facts(
        4,
        "electronic money",
        "電子マネー",
        brands=("TRANSIT-IC", "TRANSIT-IC", "EDY", "NANACO", "WAON"),
        amounts=(540, 20_000),
        traffic={
            Type.SALE: 175,
            Type.TOP_UP: 45,
            Type.ADVICE: 8,
            Type.BALANCE: 6,
            Type.REFUND: 2,
        },
        probe=(Type.TOP_UP, 3_000),
        top_ups=(1000, 2000, 3000, 5000),
    )
    POINT = Facts(
        5,
        "points",
        "ポイント",
        brands=("POINT-A", "POINT-B"),
        amounts=(60, 5_000),
        traffic={Type.EARN: 70, Type.REDEEM: 25, Type.BALANCE: 6, Type.CANCEL: 2},
        probe=(Type.EARN, 49),
        top_ups=(12, 48, 120, 300),
    )
    COUPON = Facts(
        6,
        "coupons",
        "クーポン",
        brands=("COUPON-SPRING", "COUPON-APP"),
        amounts=(300, 1_000),
        traffic={Type.REDEEM: 34, Type.CANCEL: 2},
        probe=(Type.REDEEM, 300),
    )
    DCC = Facts(
        7,
        "card in the holder's currency",
        "外貨建て",
        brands=("VISA", "MASTERCARD"),
        amounts=(12_000, 300_000),
        traffic={Type.SALE: 28, Type.VOID: 2, Type.REFUND: 1},
        probe=(Type.SALE, 20_000),
    )


OFFERED: Final = tuple(service for service in Service if service)
"""All services, without ALL."""


def label(request: Request) -> str:
    """Return a request's name in the load statistics, for example "CREDIT SALE"."""
    return _label(request.service, request.type, request.call)


@cache
def _label(service: int, type_: int, call: Call) -> str:
    """Name one kind of request."""
    return f"{Service(service).name} {Type(type_).name if type_ else call.value.upper()}"


def brand(service: Service, token: str) -> str:
    """Derive a stable card scheme or issuer from a card token."""
    brands = service.facts.brands
    return brands[sum(token.encode()) % len(brands)]

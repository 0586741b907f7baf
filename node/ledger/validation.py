"""Request validation, which is defined in `kessai_wire.validation`, and partial DCC amounts."""

from kessai_wire.validation import EXPONENT as EXPONENT
from kessai_wire.validation import FieldProblem as FieldProblem
from kessai_wire.validation import check_close as check_close
from kessai_wire.validation import check_inquiry as check_inquiry
from kessai_wire.validation import check_interim as check_interim
from kessai_wire.validation import check_key as check_key
from kessai_wire.validation import check_settle as check_settle
from kessai_wire.validation import holds_card_number as holds_card_number
from kessai_wire.validation import passes_luhn as passes_luhn
from kessai_wire.values import Dcc


def prorate_dcc(
    dcc: Dcc | None, whole_minor: int, before_minor: int, amount_minor: int
) -> Dcc | None:
    """Return the amount in the card's own currency for a partial capture or refund in JPY.

    None if the payment had no dynamic currency conversion (DCC).

    The first n of `whole_minor` JPY map to the same fraction of the card amount, rounded down. A
    follow-up gets the increase from `before_minor`, so the parts never exceed the whole and finally
    add up to it exactly.
    """
    if dcc is None:
        return None
    paid = dcc.card_amount_minor
    until = paid * (before_minor + amount_minor) // whole_minor
    return Dcc(until - paid * before_minor // whole_minor, dcc.card_currency, dcc.rate)

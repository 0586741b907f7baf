"""Without a mapping, a failed sale never agrees, and an unrelated column stops nothing."""

import pytest

from deploy.inputs.tables.column_batch import ColumnBatch, RowKind
from deploy.inputs.tables.meanings import list_meanings
from deploy.inputs.tables.value_tally import ValueTally
from node.ledger.commands import Type
from tests.deploy.reconciliation.trading_day import HEADER, format_csv


@pytest.fixture
def reconcile(day, run):
    """Return a function that adds a column to sales of 777, 1,000 and 500 yen and a reversal."""
    day.pay()
    day.pay(Type.REVERSAL, 500, of=day.pay(amount=500))

    def reconcile(column):
        heading, *cells = column.split("|")
        rows = [[*row, cell] for row, cell in zip(day.rows(), cells, strict=True)]
        return run(day, text=format_csv(rows, f"{HEADER},{heading}")).exit_code

    return reconcile


@pytest.mark.parametrize(
    "column",
    [
        "Gateway Result|APPROVED|DECLINED - NO FUNDS|APPROVED|APPROVED",
        "Status|SETTLED_OK|SETTLE_FAILED_NO_FUNDS|SETTLED_OK|SETTLED_OK",
        "Status|paid_out|Failed: no response|paid_out|paid_out",
        "Reason||timeout||",
        "Order|paid|failed|paid|paid",
        "State|FAILED|FAILED|FAILED|COMPLETED",
        "Settled Amount|7770|10000|5000|5000",
    ],
)
def test_column_contradicts_a_sale(reconcile, column):
    assert reconcile(column) == 1


@pytest.mark.parametrize(
    "column",
    [
        *(f"Status{f'|{text}' * 4}" for text in ("エラー無し", "No CVV error", "ERROR_NONE")),
        "Reason||||timeout",
        "Settled|1|1|1|1",
        "Settled|20261228|20261228|20261228|20261228",
        "精算金額|1777|1777|1777|1777",
    ],
)
def test_column_is_about_something_else(reconcile, column):
    assert reconcile(column) == 0


def test_failures_with_numbers_of_their_own_are_counted_in_bounded_memory():
    meanings = list_meanings(["amount"], ["amount"], [], is_in_yen=False)
    tally = ValueTally(0, "status", meanings, is_strict=False)
    cells = [f"declined {number}" for number in range(3000)]
    tally.add(ColumnBatch(range(3000), [cells], {"response_code": ["51"] * 3000}))
    tally.add(ColumnBatch([3000], [["failed"]], {}))
    assert len(tally.counts) < 2000
    assert tally.judge(meanings[0]) == ([("failed", RowKind("SALE", is_approved=True))], True)

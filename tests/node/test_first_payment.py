"""A node logs the first new payment after each return to service."""

from unittest.mock import Mock

from kessai_wire.values import Type
from node.first_payment import FirstPaymentReporter
from node.ledger.commands import Receipt


def test_only_the_first_new_payment_after_serving_is_logged():
    logged = []
    reporter = FirstPaymentReporter(lambda kind, detail: logged.append(detail))

    def commit(index, kind=Type.SALE, replayed=False):
        receipt = Receipt("k", b"", 1, "00", "", "", 0, None, 0, index, "", replayed)
        reporter.observe_commit([Mock(command=Mock(type=kind))], [receipt])

    commit(1)
    reporter.observe_event("serving")
    commit(2, Type.ORDER)
    commit(3, replayed=True)
    commit(4)
    reporter.observe_event("alarm")
    commit(5)
    reporter.observe_event("serving")
    commit(6)
    assert logged == [f"committed at index {index}, response code 00" for index in (4, 6)]

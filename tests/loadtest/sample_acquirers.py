"""Generates valid evidence of a cluster with an acquirer, from the real ledger and test books."""

import random
from dataclasses import replace
from pathlib import Path

import msgspec

from deploy.acquirer.books import Books
from loadtest.evidence import bundle
from loadtest.evidence.books import AcquirerBooks, to_entries
from loadtest.evidence.ledger import Evidence
from node.acquirers import policy
from node.ledger.commands import Command, Outcome, Receipt, Type, result_command
from node.ledger.tables import MemoryStorage, OutboxItem, Table, decode_outbox
from tests.loadtest.sample_evidence import SampleEvidence, generate_evidence

ACQUIRER = AcquirerBooks("cards", ("CREDIT", "UNIONPAY", "DCC", "J_DEBIT"))


class AcquiredSample(SampleEvidence):
    """A sample whose card payments go to an acquirer, which declines or misses some of them."""

    def __init__(self) -> None:
        super().__init__(MemoryStorage(), [], [], [])
        self._random = random.Random(1).random
        self.books = Books(decline_rate=0.1, random=self._random)

    def settle(self, command: Command) -> Receipt:
        """Commit a command, resolve it if it is pending, and deliver all queued messages."""
        receipt = self.commit(routed(command))
        if receipt.outcome == Outcome.PENDING:
            (item,) = self.outbox()
            response = self.books.handle(policy.request_for(item, is_repeat=False), 0)
            result = policy.result_of_response(item, response)
            if self._random() < 0.1:
                result = policy.give_up(item, "the acquirer did not respond")
            receipt = self.commit(result_command(Type.RESOLVE, command.key, result))
        for item in self.outbox():
            response = self.books.handle(policy.request_for(item, is_repeat=False), 0)
            result = policy.result_of_response(item, response)
            self.commit(result_command(Type.ACKNOWLEDGE, item.payment_key, result))
        return receipt

    def outbox(self) -> list[OutboxItem]:
        """Return the items of all outboxes."""
        return [item for _, row in self.storage.scan(Table.OUTBOX) for item in decode_outbox(row)]

    def evidence(self, folder: Path) -> Evidence:
        """Write the sample to `folder`, and return it as the checkers' input."""
        books = msgspec.structs.replace(ACQUIRER, entries=to_entries(self.books.entries))
        return replace(bundle.read(self.write(folder)), acquirers=(books,))


def routed(command: Command) -> Command:
    """Name the acquirer in a command that it decides."""
    name = policy.Router([ACQUIRER]).acquirer_for(command)
    return msgspec.structs.replace(command, acquirer=name)


def generate_acquired_sample(actions: int = 200) -> AcquiredSample:
    """Settle seeded traffic of all services with the sample's acquirer."""
    sample = AcquiredSample()
    generate_evidence(actions=actions, into=sample)
    return sample

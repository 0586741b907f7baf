"""Checks requests against the merchant registry before they are logged.

As with service windows, admission is final: a control command is never in flight together with a
payment (C6). Followers therefore do no work for the registry.
"""

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from node.ledger import registry
from node.ledger.admission import ALWAYS, Admit, Answer, Refusal, RefusalKind
from node.ledger.apply import read_terminal_owner
from node.ledger.commands import Command, Receipt, Service, Type
from node.ledger.registry import Contract, merchant_shard, terminal_shard
from node.ledger.services import BEGINS, WORDINGS
from node.ledger.tables import LedgerStorage, Table, decode_text
from node.ledger.windows import Act, read_schedule, refuse_if_blocked

_NEEDS_CONTRACT: Final = BEGINS | {Type.BALANCE}
"""Follow-ups need none, so that a sale can be refunded after its contract has ended."""


class RegistryView:
    """Caches lookups in one revision of the registry. Use `refreshed` after a control command."""

    def __init__(self, read: registry.ReadRows) -> None:
        self.head = registry.read_head(read)
        self._read = read
        self._loaded: set[int] = set()
        self._merchant_of: dict[str, str] = {}
        self._contracts: dict[str, tuple[Contract, ...]] = {}

    def refreshed(self) -> RegistryView:
        """Return an up-to-date view of the merchant registry, reusing this one if it is current."""
        view = RegistryView(self._read)
        return self if view.head == self.head else view

    def merchant_of(self, terminal: str) -> str:
        """The merchant of a registered terminal, or ""."""
        self._load_shards((terminal_shard(terminal),))
        return self._merchant_of.get(terminal, "")

    def contracts(self, merchant: str) -> tuple[Contract, ...]:
        """A merchant's contracts; empty only if it is not registered."""
        self._load_shards((merchant_shard(merchant),))
        return self._contracts.get(merchant, ())

    def check(self, commands: Sequence[Command]) -> list[Refusal | None]:
        """Return the merchant registry's refusal of each command, or None if it is allowed.

        Uncached shards are fetched in one read.
        """
        terminals = {each.terminal for each in commands}.difference(self._merchant_of)
        merchants = {each.merchant for each in commands}.difference(self._contracts)
        self._load_shards((*map(terminal_shard, terminals), *map(merchant_shard, merchants)))
        return list(map(self._check_command, commands))

    def _check_command(self, command: Command) -> Refusal | None:
        """Refuse a command from another merchant's terminal or for an uncontracted service."""
        merchant = command.merchant
        if self._merchant_of.get(command.terminal, merchant) != merchant:
            return None if self._is_allowed_for_previous_merchant(command) else _WRONG_MERCHANT
        contracts = self._contracts.get(merchant)
        if not contracts or command.service in contracts or command.type not in _NEEDS_CONTRACT:
            return None
        if command.service == Service.E_MONEY and Contract.TRANSIT_IC in contracts:
            return None
        return _NOT_CONTRACTED.get(command.service)

    def _is_allowed_for_previous_merchant(self, command: Command) -> bool:
        """Whether a command is allowed although its terminal now belongs to another merchant.

        Reversals and advices are. A daily close is if its merchant was the last to use the
        terminal.
        """
        if command.type != Type.CLOSE:
            return command.type in ALWAYS
        row = self._read(Table.OWNER, (command.terminal,)).get(command.terminal)
        return row is not None and decode_text(row) == command.merchant

    def _load_shards(self, shards: Iterable[int]) -> None:
        """Read and cache those of the given registry shards that are not yet cached."""
        if not (missing := set(shards) - self._loaded):
            return
        for shard, row in registry.read_shards(self._read, self.head, missing).items():
            if shard in registry.MERCHANT_SHARDS:
                for name, merchant in registry.decode_merchants(row).items():
                    self._contracts[name] = merchant.contracts
            else:
                for terminal, name in registry.decode_terminals(row).items():
                    self._merchant_of[terminal] = sys.intern(name)
        self._loaded |= missing


def with_registry_check(view: Callable[[], RegistryView], admit: Admit) -> Admit:
    """Extend a command pre-check to refuse what the merchant registry forbids.

    Replays still get their receipt.
    """

    def admit_contracted(commands: Sequence[Command]) -> list[Answer]:
        """Admit the commands, and refuse those that the merchant registry forbids."""
        answers, now = admit(commands), view()
        if not now.head.merchants:
            return answers
        return [
            answer if refusal is None or isinstance(answer, Receipt) else refusal
            for answer, refusal in zip(answers, now.check(commands), strict=True)
        ]

    return admit_contracted


def interim_refusal(rows: LedgerStorage, terminal: str, service: int, at_ms: int) -> Refusal | None:
    """Return a refusal if a service window blocks reading a terminal's interim totals."""
    windows = read_schedule(rows)
    if not windows.open_at(at_ms):
        return None
    view = RegistryView(rows.get)
    contracts = view.contracts(view.merchant_of(terminal) or read_terminal_owner(rows, terminal))
    return refuse_if_blocked(windows, Act.INTERIM, service, terminal, at_ms, contracts)


_WRONG_MERCHANT: Final = Refusal(
    RefusalKind.WRONG_MERCHANT, "", "this terminal is registered to another merchant"
)
_NOT_CONTRACTED: Final[dict[int, Refusal]] = {
    service: Refusal(
        RefusalKind.NOT_CONTRACTED,
        "",
        f"the merchant has no contract for {wording.name}. {wording.name_ja}のご契約がありません。",
        facts=(("service", service.name),),
    )
    for service, wording in WORDINGS.items()
}

"""What merchants should observe during a window. It shares no rules with the ledger."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from deploy.merchants.notices.events import Kind
from deploy.merchants.notices.message import SUBJECTS
from deploy.merchants.registry import Registry
from deploy.operations.cutover import VERIFY_TERMINALS
from loadtest.drills.control.terminal_ids import DRILL_TERMINALS
from loadtest.drills.steps.renewal.receiver import Received
from node.ledger.registry import Merchant
from node.ledger.windows import Act, Stop, Window

SAMPLE_SIZE: Final = 20
HOUR_MS: Final = 3_600_000
EXEMPT_TERMINALS: Final = (*DRILL_TERMINALS, VERIFY_TERMINALS)


def sample(registry: Registry) -> dict[str, Merchant]:
    """Return a few test merchants that differ in contracts, notice channels or language.

    Merchants with contacts come first.
    """
    kinds: dict[object, str] = {}
    for name, each in sorted(registry.merchants.items(), key=lambda item: not item[1].contacts):
        channels = frozenset(contact.channel for contact in each.contacts)
        kinds.setdefault((each.contracts, channels, each.language), name)
    return {name: registry.merchants[name] for name in list(kinds.values())[:SAMPLE_SIZE]}


def compress(window: Window, start_ms: int, phase_ms: int) -> Window:
    """Return a copy of a service window, sped up for a rehearsal and moved to `start_ms`.

    Its stops are `phase_ms` apart, and it ends an hour after the last one.
    The drill's own load is exempt, and no other terminal is.
    """
    edges = sorted({window.start_ms, *(stop.start_ms for stop in window.stops)})
    moved = {edge: start_ms + number * phase_ms for number, edge in enumerate(edges)}
    return Window(
        window.id,
        start_ms,
        moved[edges[-1]] + HOUR_MS,
        tuple(replace(stop, start_ms=moved[stop.start_ms], passes=()) for stop in window.stops),
        window.reserve_ms and start_ms + window.reserve_ms - window.start_ms,
        EXEMPT_TERMINALS,
    )


def is_stopped(stops: Sequence[Stop], act: Act, services: Collection[int]) -> bool:
    """Whether a maintenance stop blocks an action for any of the given payment services."""
    return any(
        act in stop.acts and (not stop.services or any(each in services for each in stop.services))
        for stop in stops
    )


def missing_notices(
    received: Sequence[Received], merchants: Mapping[str, Merchant], window: str, kinds: list[Kind]
) -> Iterator[str]:
    """Describe each merchant contact that did not get exactly the notices `kinds`, in order.

    Duplicates are ignored.
    """
    if not any(each.contacts for each in merchants.values()):
        yield "no merchant has a contact"
    unique = {each.id: each for each in received if each.subject.endswith(f"({window})")}.values()
    for name, merchant in merchants.items():
        for contact in merchant.contacts:
            got = [
                kind
                for each in unique
                if each.address == contact.address
                and each.text.splitlines()[0].endswith((f"({name})", f"（{name}）"))
                for kind, subject in SUBJECTS.items()
                if each.subject.startswith((subject.en, subject.ja))
            ]
            if got != kinds:
                who = f"{name} by {contact.channel}"
                yield f"{who} received [{', '.join(got)}] instead of [{', '.join(kinds)}]"

"""Pre-checks that refuse what the cluster's log format or the active site cannot offer."""

from collections.abc import Callable, Sequence

from node.ledger.admission import ALWAYS, Admit, Answer, Refusal, RefusalKind
from node.ledger.commands import (
    ACQUIRER_FORMAT,
    HELD_FORMAT,
    HELD_TYPES,
    RETENTION_FORMAT,
    Command,
    Receipt,
    Service,
    Type,
)
from node.ledger.registry import is_update
from node.ledger.services import WORDINGS


def with_log_format_check(log_format: Callable[[], int], admit: Admit) -> Admit:
    """Extend a command pre-check to refuse what the cluster's log format cannot store (E6)."""

    def admit_supported(commands: Sequence[Command]) -> list[Answer]:
        """Admit the commands, and refuse those that need a newer log format."""
        answers = admit(commands)
        if (current := log_format()) >= RETENTION_FORMAT:
            return answers
        return [
            answer or _refuse_if_needs_newer_format(command, current)
            for command, answer in zip(commands, answers, strict=True)
        ]

    return admit_supported


def _refuse_if_needs_newer_format(command: Command, log_format: int) -> Refusal | None:
    """Return a refusal if the command needs a later log format than `log_format`, or else None."""
    kind = RefusalKind.NOT_ALLOWED
    if command.acquirer:
        kind, field, what = RefusalKind.SERVICE_NOT_OFFERED, "", "acquirers need"
        needed = ACQUIRER_FORMAT
    elif command.type in HELD_TYPES:
        field, what, needed = "", "held messages need", HELD_FORMAT
    elif command.type == Type.ARCHIVE:
        field, what, needed = "", "retention needs", RETENTION_FORMAT
    elif command.type == Type.EARN and command.original_key:
        field, what, needed = "original_key", "points against a receipt need", 4
    elif is_update(command):
        field, what, needed = "", "the merchant registry needs", 4
    else:
        return None
    message = f"{what} log format {needed}: run `kessai upgrade finish`"
    return Refusal(kind, field, message) if log_format < needed else None


def with_offered_check(site: str, services: Sequence[str], admit: Admit) -> Admit:
    """Extend a command pre-check to refuse payment services that this site does not offer.

    Empty `services` means that all are offered.
    """
    if not services:
        return admit
    refusals = _not_offered_refusals(site, {Service[name] for name in services})

    def refuse_if_not_offered(command: Command, answer: Answer) -> Answer:
        """Refuse a command for a payment service that this site lacks, or keep its result.

        `answer` is the command's admission result. It is also returned unchanged if it is a stored
        receipt, or if the command's type is in `ALWAYS`.
        """
        if isinstance(answer, Receipt) or command.type in ALWAYS:
            return answer
        return refusals.get(command.service, answer)

    def admit_offered(commands: Sequence[Command]) -> list[Answer]:
        """Admit the commands, and refuse those of services that the site does not offer."""
        return list(map(refuse_if_not_offered, commands, admit(commands), strict=True))

    return admit_offered


def _not_offered_refusals(site: str, offered: set[Service]) -> dict[int, Refusal]:
    """Build the refusal, with fallback advice, for each service that is not offered."""
    names = " ".join(service.name for service in sorted(offered))
    refusals: dict[int, Refusal] = {}
    for service in Service:
        if service in offered:
            continue
        wording = WORDINGS[service]
        refusals[service] = Refusal(
            RefusalKind.SERVICE_NOT_OFFERED,
            "",
            f"site {site} does not offer {wording.name} (offered: {names}): "
            f"{wording.fallback}. "
            f"{wording.name_ja}は現在お取り扱いできません。{wording.fallback_ja}。",
            facts=(
                ("service", service.name),
                ("site", site),
                ("offered", names),
                ("fallback", wording.fallback),
                ("fallback_ja", wording.fallback_ja),
            ),
        )
    return refusals

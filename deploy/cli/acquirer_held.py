"""`kessai acquirer held`, `resend` and `dismiss`: the messages that acquirers have rejected."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import click
import msgspec

from coordinator.runtime.installation import docs_epilog
from deploy.cli import actions, params
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, connect_to_leader, topology_option
from deploy.clusters import ClusterError, patience
from deploy.clusters.node_client import Control
from deploy.japan_time import format_jst
from deploy.plurals import count_of
from deploy.text_table import align_columns
from deploy.topology import Topology
from node.acquirers.held import (
    DECISIONS_PER_CALL,
    HeldMessage,
    PastDecision,
    dismissal_error,
    reason_error,
)
from node.ledger.commands import HELD_FORMAT

_EPILOG: Final = docs_epilog("operations/acquirer-down.md")
_PAST_TENSE: Final = {"resend": "queued again", "dismiss": "dismissed"}
_USER_LENGTH_MAX: Final = 100

_Command = Callable[..., None]


@dataclass(frozen=True, slots=True)
class _Selection:
    """The messages that a command is about. An empty field selects all."""

    rrns: frozenset[str]
    acquirer: str
    code: str

    def __contains__(self, message: HeldMessage) -> bool:
        return (
            (not self.rrns or message.rrn in self.rrns)
            and self.acquirer in ("", message.acquirer)
            and self.code in ("", message.code)
        )


def _selection_options(command: _Command) -> _Command:
    """Add the parameters that select messages, and those of every command."""
    rrns = click.argument("rrns", nargs=-1, type=params.IDENTIFIER, metavar="[RRN]...")
    name = click.option(
        "--acquirer", type=params.TEXT, metavar="NAME", help="Only this acquirer's."
    )
    code = click.option(
        "--code", type=params.IDENTIFIER, help="Only those with this response code."
    )
    return topology_option(rrns(name(code(json_option(command)))))


def _decision_options(command: _Command) -> _Command:
    """Add the parameters of `resend` and `dismiss`."""
    reason = click.option("--reason", required=True, help="Why. It is recorded with your name.")
    return _selection_options(reason(actions.dry_run_option(actions.yes_option(command))))


@click.command(epilog=_EPILOG)
@_selection_options
@click.option("--history", is_flag=True, help="List who has resent or dismissed messages instead.")
def held(topology: Topology, history: bool, as_json: bool, **selected: Any) -> None:
    """List the messages that acquirers have rejected.

    Each stays in the ledger until it is resent and accepted, or dismissed.
    """
    selection = _select(**selected)
    with cli_errors(), connect_to_leader(topology, "list the held messages") as control:
        _check_cluster(control, selection)
        if history:
            decisions = [e for e in _read(control, PastDecision) if e.message in selection]
            decisions.sort(key=lambda each: each.decided_at_ms)
            lines = [_describe_decision(each) for each in decisions] or ["no decisions"]
            print_result(as_json, {"decisions": decisions}, *lines)
            return
        messages = _read_held(control, selection)
    print_result(as_json, {"held": messages}, *_tabulate(messages), f"held: {_sum_up(messages)}")


@click.command(epilog=_EPILOG)
@_decision_options
@changes_cluster(check_with="acquirer held")
def resend(**given: Any) -> None:
    """Send held messages to their acquirer again.

    Name them by RRN, or pass --acquirer.

    They keep their RRNs, so repeating this is safe. One that is rejected again is held again.
    """
    _decide("resend", **given)


@click.command(epilog=_EPILOG)
@_decision_options
@changes_cluster(check_with="acquirer held")
def dismiss(**given: Any) -> None:
    """Remove held messages without sending them.

    Name them by RRN, or pass --acquirer.

    Do this only once you have settled them with the acquirer in another way. It cannot be undone,
    and the later messages of their payments are then sent.
    """
    _decide("dismiss", **given)


def _decide(
    action: str,
    topology: Topology,
    reason: str,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    **selected: Any,
) -> None:
    """Resend or dismiss the selected messages, and print what was done."""
    selection = _select(**selected)
    if not selection.rrns and not selection.acquirer:
        raise click.UsageError("name the messages by RRN, or pass --acquirer")
    if problem := reason_error(reason):
        raise click.BadParameter(problem, param_hint="--reason")
    with cli_errors(), connect_to_leader(topology, f"{action} held messages") as control:
        _check_cluster(control, selection)
        messages = _read_held(control, selection)
        if unknown := selection.rrns - {each.rrn for each in messages}:
            unknown -= {each.message.rrn for each in _read(control, PastDecision)}
        if unknown:
            raise ClusterError(
                f"not among the held messages: {', '.join(sorted(unknown))}; nothing was changed"
            )
        if action == "dismiss" and any(each.dismissal_wait_ms for each in messages):
            latest = max(messages, key=lambda each: each.dismissal_wait_ms)
            raise ClusterError(f"{dismissal_error(latest)}; nothing was changed")
        if messages and not dry_run:
            actions.confirm([*_tabulate(messages), f"{action} {_sum_up(messages)}"], skip=yes)
            messages = _commit(control, action, messages, reason)
    text = f"{f'would {action}' if dry_run else _PAST_TENSE[action]}: {_sum_up(messages)}"
    if messages and not dry_run:
        actions.record_result(topology, f"acquirer-{action}", f"{text}: {reason}")
    skipped = sorted(selection.rrns - {each.rrn for each in messages})
    notes = [f"no longer held: {', '.join(skipped)}"] if skipped else []
    document = {"action": action, "dry_run": dry_run, "messages": messages, "skipped": skipped}
    print_result(as_json, document, *_tabulate(messages), text, *notes)


def _commit(
    control: Control, action: str, messages: Sequence[HeldMessage], reason: str
) -> list[HeldMessage]:
    """Commit the decision, and return the messages that were still held. Raises `ClusterError`."""
    done: list[HeldMessage] = []
    user = actions.operator()[:_USER_LENGTH_MAX]
    patience.begin_change()
    for start in range(0, len(messages), DECISIONS_PER_CALL):
        batch = messages[start : start + DECISIONS_PER_CALL]
        references = [(each.payment_key, each.rrn, each.version) for each in batch]
        try:
            applied = control.decide_held(action, references, user, reason)
        except ClusterError as problem:
            raise ClusterError(
                f"{problem}. At least {len(done):,} of {len(messages):,} messages were "
                f"{_PAST_TENSE[action]}; it is safe to run the command again"
            ) from problem
        done += (each for each, is_applied in zip(batch, applied, strict=True) if is_applied)
    return done


def _select(rrns: Sequence[str], acquirer: str | None, code: str | None) -> _Selection:
    """Build a selection. An empty option, as from an unset variable, must not select everything."""
    if acquirer == "":
        raise click.BadParameter("expected an acquirer's name", param_hint="--acquirer")
    if code is not None and not (len(code) == 2 and code.isalnum()):
        raise click.BadParameter("expected two digits or letters, such as 05", param_hint="--code")
    return _Selection(frozenset(map(str.upper, rrns)), acquirer or "", (code or "").upper())


def _check_cluster(control: Control, selection: _Selection) -> None:
    """Raise `ClusterError` if an empty list would not mean that nothing is rejected."""
    status = control.status(timeout_s=10.0)
    if status.log_format < HELD_FORMAT:
        raise ClusterError(
            f"held messages need log format {HELD_FORMAT}, and the cluster writes format "
            f"{status.log_format}: run `kessai upgrade finish` once every node is upgraded"
        )
    names = [each.name for each in status.acquirers]
    if selection.acquirer and selection.acquirer not in names:
        known = ", ".join(names) or "none"
        raise ClusterError(f"no acquirer is named {selection.acquirer!r}; the cluster has {known}")


def _read[T](control: Control, kind: type[T]) -> Iterator[T]:
    """Yield the ledger's `HeldMessage`s or `PastDecision`s."""
    lines = control.read_held(decisions=kind is PastDecision)
    return map(msgspec.json.Decoder(kind).decode, lines)


def _read_held(control: Control, selection: _Selection) -> list[HeldMessage]:
    """Return the selected messages, oldest first."""
    messages = (each for each in _read(control, HeldMessage) if each in selection)
    return sorted(messages, key=lambda each: (each.queued_at_ms, each.rrn))


def _sum_up(messages: Sequence[HeldMessage]) -> str:
    """Count messages, their yen and the later messages that wait for them."""
    text = f"{count_of(len(messages), 'message')}, {sum(m.amount_minor for m in messages):,} yen"
    waiting = sum(each.waiting for each in messages)
    return text + (f", not counting {count_of(waiting, 'later message')}" if waiting else "")


def _tabulate(messages: Sequence[HeldMessage]) -> list[str]:
    """Format messages as a table, or as no lines if there are none."""
    rows = [
        ("rrn", "acquirer", "type", "yen", "code", "merchant", "payment", "rejected (JST)"),
        *(
            (
                *(each.rrn, each.acquirer, each.type, f"{each.amount_minor:,}", each.code),
                *(each.merchant, each.payment_key, format_jst(each.held_at_ms)),
            )
            for each in messages
        ),
    ]
    return list(align_columns(rows)) if messages else []


def _describe_decision(decision: PastDecision) -> str:
    """Describe a decision in one line."""
    message = decision.message
    return (
        f"{format_jst(decision.decided_at_ms)}  {decision.operator} "
        f"{_PAST_TENSE[decision.action]} {message.type} {message.rrn} of "
        f"{message.amount_minor:,} yen ({message.acquirer}, code {message.code}): {decision.reason}"
    )

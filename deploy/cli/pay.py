"""`kessai pay`, `reverse` and `inquire`: a terminal on the command line.

Each terminal has a journal in `.kessai/terminals`. A request is validated before it is journaled,
so a card number typed by mistake is never stored or sent. The client library decides each outcome.
"""

import datetime
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import click
from click.core import ParameterSource
from msgspec.structs import replace

from deploy.cli import params
from deploy.cli.errors import Interrupted
from deploy.cli.json_output import json_option
from deploy.cli.language import tr
from deploy.cli.options import no_hedge_option, require_reachable, topology_option
from deploy.cli.pay_failure import FailureCause, find_cause
from deploy.cli.pay_output import (
    ALL_SERVICES,
    format_cause,
    format_totals,
    print_inquiry,
    print_json,
    print_slip,
)
from deploy.cli.pay_session import TopologyRouter
from deploy.cli.receipt import receipt
from deploy.inputs import values
from deploy.state import STATE
from deploy.topology import Topology
from kessai_client.exceptions import InvalidRequestError, JournalError
from kessai_client.outcomes import Outcome
from kessai_client.records import Result, ResultRecord
from kessai_client.request import (
    JST,
    REVERSIBLE,
    STAN_MAX,
    Call,
    CardWrite,
    Dcc,
    Request,
    Type,
    date_of,
)
from kessai_client.retry import RetryPolicy
from kessai_client.session import Session
from kessai_client.validation import field_problems
from kessai_wire import settlement_pb2 as pb
from node.ledger.commands import Service
from node.ledger.tables import terminal_of
lazy from node.api import errors
lazy from node.ledger.validation import FieldProblem, check_inquiry, check_key

_EXIT: Final = {
    Result.OK: 0,
    Result.READ: 0,
    Result.DECLINED: 1,
    Result.MISMATCH: 1,
    Result.REFUSED: 2,
    Result.UNKNOWN: 3,
}
_DEADLINE_S: Final = 10.0
_REVERSAL_DEADLINE_S: Final = 24 * 3600.0
_PAYMENT_ONLY: Final = frozenset(
    {"kind", "amount", "brand", "card", "last4", "original", "dcc", "card_write", "memo"}
)


class _NotSent(click.ClickException):
    """A payment command failed before it sent a request."""

    exit_code = _EXIT[Result.REFUSED]


class _OutcomeUnknown(Interrupted):
    """A payment command ended without learning the outcome of its request."""

    exit_code = _EXIT[Result.UNKNOWN]


class _ServiceChoice(click.Choice[Any]):
    """`params.SERVICE`, with the names listed for `--help` and shell completion."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse a service's name, in any of its accepted spellings."""
        return params.SERVICE.convert(value, param, ctx)


def _option_names(kind: type[Service | Type | CardWrite]) -> list[str]:
    """List an enum's non-zero members as they are spelled on the command line."""
    return [each.name.lower().replace("_", "-") for each in kind if each]


def _parse_dcc(text: str) -> Dcc | None:
    """Parse `--dcc`, the amount in the card's currency. Raises `InputError`."""
    if not text:
        return None
    parts = [part.strip() for part in values.clean(text).rsplit(",", 2)]
    if len(parts) != 3 or not "".join(parts).isascii():
        raise values.InputError("expected AMOUNT,CURRENCY,RATE, such as 800,USD,0.00667")
    return Dcc(values.parse_amount(parts[0]), parts[1].upper(), parts[2])


@click.command()
@topology_option
@click.option(
    "--service",
    "-s",
    type=_ServiceChoice(_option_names(Service)),
    help="Default: credit, or all services with --close.",
)
@click.option(
    "--type",
    "-y",
    "kind",
    type=params.Choice(_option_names(Type)),
    default="sale",
    show_default=True,
    help="Transaction type.",
)
@click.option("--close", is_flag=True, help="Run the daily close instead of a payment.")
@click.option(
    "--amount",
    "-a",
    type=params.AMOUNT,
    help="Yen or points. Default: 1000, or 0 for balance and advice.",
)
@click.option("--brand", type=params.IDENTIFIER, default="", help="Card scheme or issuer.")
@click.option(
    "--card",
    type=params.IDENTIFIER,
    default="tok-counter-0001",
    show_default=True,
    help="Card token, never the card number.",
)
@click.option("--last4", type=params.IDENTIFIER, default="", help="The card's last four digits.")
@click.option(
    "--original",
    type=params.IDENTIFIER,
    default="",
    metavar="KEY",
    help="The transaction to capture, void, refund, etc. For earn: the key on the receipt.",
)
@click.option(
    "--dcc", type=params.Parsed("AMOUNT,CUR,RATE", _parse_dcc), help="For dcc: 800,USD,0.00667"
)
@click.option("--card-write", type=params.Choice(_option_names(CardWrite)), help="For advice.")
@click.option("--memo", type=params.TEXT, default="", help="Free text of up to 64 characters.")
@click.option(
    "--merchant",
    type=params.IDENTIFIER,
    default="SHOP-0001",
    show_default=True,
    help="Merchant id.",
)
@click.option(
    "--terminal", type=params.IDENTIFIER, default="T0001", show_default=True, help="Terminal id."
)
@click.option(
    "--stan",
    type=params.Integer(1, STAN_MAX),
    help="Retry the request with this STAN. Default: the next free one.",
)
@click.option("--date", type=params.DATE, help="Business date. Default: today in Japan.")
@click.option(
    "--deadline",
    type=params.Duration("s"),
    default=_DEADLINE_S,
    show_default=True,
    help="Seconds to retry before printing a fault slip.",
)
@no_hedge_option
@json_option
def pay(
    topology: Topology,
    service: int | None,
    kind: str,
    close: bool,
    amount: int | None,
    brand: str,
    card: str,
    last4: str,
    original: str,
    dcc: Dcc | None,
    card_write: str | None,
    memo: str,
    merchant: str,
    terminal: str,
    stan: int | None,
    date: datetime.date | None,
    deadline: float,
    no_hedge: bool,
    as_json: bool,
) -> None:
    """Send one payment and print its receipt.

    Exit status 0: approved, 1: declined, 2: refused or not sent, 3: outcome unknown.
    """
    day = date or datetime.datetime.now(JST)
    request = Request(merchant, terminal, date_of(day), stan or 0)
    if close:
        _reject_payment_options()
        request = replace(request, call=Call.CLOSE, service=int(service or ALL_SERVICES))
    else:
        if amount is None:
            amount = 0 if kind in ("balance", "advice") else 1000
        request = replace(
            request,
            service=int(service or Service.CREDIT),
            type=values.parse_enum(kind, Type),
            brand=brand,
            amount_minor=amount,
            card_token=card,
            card_last4=last4,
            original_key=original,
            dcc=dcc,
            card_write=values.parse_enum(card_write, CardWrite) if card_write else 0,
            memo=memo,
        )
    _exit_if_invalid(field_problems(request), as_json)
    require_reachable(topology)
    policy = RetryPolicy(deadline_ms=deadline * 1000.0).with_hedging(not no_hedge)
    router = TopologyRouter(topology, policy)
    with _open_session(router, terminal) as session:
        if stan and not date:
            request = _with_original_date(session, request, day)
        try:
            outcome = router.run(session.send(request) if stan else session.submit(request))
            cause = find_cause(topology, outcome)
        except KeyboardInterrupt:
            if (sent := request if stan else router.last_request) is None:
                raise
            raise _OutcomeUnknown(
                f"Interrupted: the outcome is unknown.\n{_retry_advice(sent)}"
            ) from None
    if as_json:
        print_json(outcome.record, outcome.response, cause)
    else:
        _print_payment(outcome, cause)
    sys.exit(_EXIT[outcome.result])


@click.command()
@topology_option
@click.argument("key", type=params.IDENTIFIER)
@json_option
def reverse(topology: Topology, key: str, as_json: bool) -> None:
    """Reverse a payment so that the customer is not charged.

    Use it when the customer has paid by other means. It works whether KEY was
    settled, was lost or is still in flight. In an outage it retries silently for up to 24 hours.
    It cannot be undone. If it is interrupted, run the same command again.

    Exit status 0: nothing is charged, 1: declined or not in the terminal's journal,
    2: refused or not sent, 3: outcome unknown, or interrupted while it waits for a response.
    """
    _exit_if_invalid(check_key(key), as_json)
    advice = f"The payment may still be charged. Repeat: kessai reverse {key}"
    router = TopologyRouter(topology, RetryPolicy(deadline_ms=_REVERSAL_DEADLINE_S * 1000.0))
    with _open_session(router, terminal_of(key)) as session:
        path = session.journal.path
        if not (path.exists() and session.reversible(key)):
            raise click.ClickException(f"{key} is not a reversible payment in {path}")
        require_reachable(topology)
        try:
            outcome = router.run(session.reverse(key))
        except KeyboardInterrupt:
            raise _OutcomeUnknown(f"Interrupted. {advice}") from None
    cause = find_cause(topology, outcome)
    if as_json:
        print_json(outcome.record, cause=cause)
    else:
        print_slip([*receipt(outcome.request, outcome.record, tr), *format_cause(cause)])
        if outcome.result is Result.UNKNOWN:
            click.echo(_archive_advice(key) if outcome.is_archived else advice)
    sys.exit(_EXIT[outcome.result])


@click.command()
@topology_option
@click.argument("key", type=params.IDENTIFIER)
@click.option(
    "--merchant",
    type=params.IDENTIFIER,
    default="",
    help="Search only this merchant's transactions. Required with a named gateway's certificate.",
)
@json_option
def inquire(topology: Topology, key: str, merchant: str, as_json: bool) -> None:
    """Look up a transaction by its idempotency key.

    KEY is TERMINAL.DATE.STAN.CLASS, as printed on the slip.

    Exit status 0: found, 1: not in the ledger, 2: refused or not sent, 3: no response, or
    its business date is archived.
    """
    _exit_if_invalid(check_inquiry(key, merchant), as_json)
    require_reachable(topology)
    router = TopologyRouter(topology, RetryPolicy(deadline_ms=_DEADLINE_S * 1000.0))
    with _open_session(router, "inquiries") as session:
        outcome = router.run(session.inquire(merchant, key))
    result, answer, cause = outcome.record, outcome.response, find_cause(topology, outcome)
    if as_json:
        print_json(result, answer, cause)
    if not isinstance(answer, pb.InquireReply):
        click.echo(f"Error: {result.result}: {result.code} {result.detail}".rstrip(), err=True)
        for line in [_archive_advice(key)] if outcome.is_archived else format_cause(cause):
            click.echo(line, err=True)
        sys.exit(_EXIT[result.result])
    if not as_json:
        print_inquiry(key, answer)
    sys.exit(0 if answer.found else 1)


def _reject_payment_options() -> None:
    """Raise a usage error if `--close` was combined with an option that describes a payment."""
    context = click.get_current_context()
    given = [
        option.opts[0]
        for option in context.command.params
        if option.name in _PAYMENT_ONLY
        and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE
    ]
    if given:
        raise click.UsageError(f"--close cannot be combined with {', '.join(given)}")


def _exit_if_invalid(problems: list[FieldProblem], as_json: bool) -> None:
    """Report invalid fields as the server would, without repeating their values."""
    if not problems:
        return
    rejection = errors.rejection_for_fields(problems)
    code, detail = rejection.code.name, rejection.message
    cause = FailureCause(rejection.response_code, rejection.reason)
    if as_json:
        refused = ResultRecord(
            ask="",
            key="",
            result=Result.REFUSED,
            intended_ms=0.0,
            sent_ms=0.0,
            heard_ms=0.0,
            attempts=0,
            endpoint="",
            code=code,
            detail=detail,
        )
        print_json(refused, cause=cause)
    else:
        print_slip([tr("REFUSED", "エラー"), f"{code}: {detail}", *format_cause(cause)])
    sys.exit(_EXIT[Result.REFUSED])


@contextmanager
def _open_session(router: TopologyRouter, journal: str) -> Iterator[Session]:
    """Open a terminal's session, and report a journal error as a request that was not sent."""
    try:
        yield Session(router, STATE / "terminals" / f"{journal}.ndjson")
    except (JournalError, InvalidRequestError) as problem:
        raise _NotSent(f"the request was not sent: {problem}") from problem


def _with_original_date(session: Session, request: Request, today: datetime.date) -> Request:
    """Give `--stan` without `--date` the date of the timed-out request that it retries, if any.

    Raises `_NotSent` if the request could be either a retry or a new payment.
    """
    yesterday = date_of(today - datetime.timedelta(days=1))
    if (found := session.journal.find_timed_out(request, yesterday)) is None:
        return request
    retry, is_certain = found
    if not is_certain:
        raise _NotSent(
            f"the same request timed out as {retry.key}: add --date {retry.business_date} to "
            f"repeat it, or --date {request.business_date} for a new payment"
        )
    click.echo(f"Retrying {retry.key}, which timed out.", err=True)
    return retry


def _print_payment(outcome: Outcome, cause: FailureCause) -> None:
    """Print a payment's slip and, if its outcome is unknown, the commands that resolve it."""
    request = outcome.request
    slip = receipt(request, outcome.record, tr)
    print_slip([*slip, *format_totals(outcome.response), *format_cause(cause)])
    if outcome.is_archived:
        is_reversal = request.type == Type.REVERSAL
        click.echo(_archive_advice(request.original_key if is_reversal else request.key))
    elif outcome.result is Result.UNKNOWN:
        click.echo(_retry_advice(request))
        if request.type in REVERSIBLE:
            click.echo(
                f"{tr('Paid by other means', '別手段で支払済')}: kessai reverse {request.key}"
            )


def _archive_advice(key: str) -> str:
    """Return the command that looks up an archived payment."""
    command = f"kessai backup archive find TARGET {key} --identity FILE"
    return f"{tr('Search the archive', 'アーカイブを照会')}: {command}"


def _retry_advice(request: Request) -> str:
    """Return the commands that look up or retry a request whose outcome is unknown."""
    return (
        f"Check the outcome: kessai inquire {request.key}\n"
        "Retry under the same key: the same command with "
        f"--date {request.business_date} --stan {request.stan}"
    )

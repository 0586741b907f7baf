"""Prints the results of `kessai pay`, `reverse` and `inquire`, as slips or JSON."""

from collections.abc import Iterable
from typing import Any, Final

import click
import msgspec

from deploy.cli.language import tr
from deploy.cli.pay_failure import FailureCause
from deploy.cli.receipt import inquiry_headline, money
from kessai_client import wire
from kessai_client.records import ResultRecord
from kessai_client.request import Total
from kessai_wire import settlement_pb2 as pb
from node.ledger.commands import Service

ALL_SERVICES: Final = 0


def format_totals(answer: wire.Response | None) -> list[str]:
    """Format a daily close's totals, one line per service. Other responses have none."""
    return [
        f"{_service_name(total.service)}  count {total.count}  "
        f"captured {money(total.captured_minor, 'JPY')}  "
        f"voided {money(total.voided_minor, 'JPY')}  "
        f"refunded {money(total.refunded_minor, 'JPY')}"
        for total in (answer.totals if isinstance(answer, pb.CloseReply) else ())
    ]


def format_cause(cause: FailureCause) -> list[str]:
    """Format why a request was refused or got no result, as lines for its slip."""
    code = f"{cause.response_code} {cause.reason}".strip()
    if cause.last_error:
        # Not as a response code, which would read as the payment's result.
        lines = [f"{tr('last error', '最終エラー')} {code}".rstrip() + f": {cause.last_error}"]
    else:
        lines = [f"{tr('response', '応答コード')} {code}"] if cause.response_code else []
    return lines + [f"{node}: {reason}" for node, reason in cause.not_serving.items()]


def print_inquiry(key: str, answer: pb.InquireReply) -> None:
    """Print the looked-up transaction, or that it is not in the ledger."""
    as_of = tr(f", as of entry {answer.commit_index}", f"（確定位置 {answer.commit_index} 時点）")
    if not answer.found:
        click.echo(f"{key} {tr('is not in the ledger', 'は元帳にありません')}{as_of}")
        return
    reply = answer.reply
    outcome, state = _outcome_name(reply.outcome), _state_name(answer.state_now)
    lines = [
        inquiry_headline(outcome, state, tr) + as_of,
        f"{tr('response', '応答コード')} {reply.response_code}",
        f"{tr('reference', '照会番号')} {reply.rrn}  "
        f"{tr('approval', '承認番号')} {reply.approval_code or '-'}",
        f"{tr('captured', '売上')} {money(answer.captured_minor, 'JPY')}"
        f"  {tr('refunded', '返品')} {money(answer.refunded_minor, 'JPY')}",
        f"{tr('key', '取引キー')} {key}",
    ]
    print_slip(lines)


def print_slip(lines: Iterable[str]) -> None:
    """Print lines between two rules, as a terminal's printer would."""
    click.echo("-" * 48)
    for line in lines:
        click.echo(f"  {line}")
    click.echo("-" * 48)


def print_json(
    result: ResultRecord, answer: wire.Response | None = None, cause: FailureCause | None = None
) -> None:
    """Print a result as JSON, with the details of a close or inquiry response."""
    document: dict[str, Any] = msgspec.to_builtins(result)
    document |= msgspec.to_builtins(cause or FailureCause())
    if result.reply is not None:
        document["reply"]["outcome_name"] = _outcome_name(result.reply.outcome)
        document["reply"]["state_name"] = _state_name(result.reply.state)
    if isinstance(answer, pb.CloseReply):
        document["totals"] = [
            {name: getattr(total, name) for name in Total.__struct_fields__}
            | {"service_name": _service_name(total.service)}
            for total in answer.totals
        ]
    elif isinstance(answer, pb.InquireReply):
        document["found"] = answer.found
        if answer.found:
            document["state_now"] = answer.state_now
            document["state_now_name"] = _state_name(answer.state_now)
            document["captured_minor"] = answer.captured_minor
            document["refunded_minor"] = answer.refunded_minor
    click.echo(msgspec.json.format(msgspec.json.encode(document), indent=2))


def _outcome_name(outcome: int) -> str:
    """Return an outcome's enum name without its prefix."""
    return pb.Outcome.Name(outcome).removeprefix("OUTCOME_")


def _state_name(state: int) -> str:
    """Return a transaction state's enum name without its prefix."""
    return pb.TransactionState.Name(state).removeprefix("TRANSACTION_STATE_")


def _service_name(number: int) -> str:
    """Return a service's enum name, or ALL for a close of all services."""
    return "ALL" if number == ALL_SERVICES else Service(number).name

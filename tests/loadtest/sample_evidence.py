"""Generates valid evidence by settling seeded traffic in a real in-memory ledger.

There is no network and no replication, so any checker finding on the unmodified evidence is a
false positive, and any defect that a test inserts must be detected.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from kessai_client.wire import AttemptResult, decode, encode
from kessai_wire import settlement_pb2 as pb
from loadtest.checkers import checkers
from loadtest.client.history import Header, Intent, Line, Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.client.request import Call, Request
from loadtest.evidence import bundle
from loadtest.evidence.ledger import Audit, Evidence
from loadtest.load.traffic import TrafficGenerator
from node.api import messages as api_messages
from node.engine import InquiryResult
from node.ledger.admission import Refusal, admit
from node.ledger.apply import apply_payload, inquire
from node.ledger.audit import digest
from node.ledger.commands import Command, Receipt, encode_batch
from node.ledger.tables import MemoryStorage
from node.replication.log import GENESIS_HASH, Entry, chain_hash
from node.storage.export import export_lines
from node.storage.schema import Meta
from node.storage.snapshot import FrozenLedger

NODES = ("a1", "a2", "a3")
LEDGER_CHECKERS = tuple(name for name, each in checkers().items() if each.applies_to is None)
"""The checkers that run on a cluster without acquirers."""


@dataclass
class SampleEvidence:
    """A ledger, its log, and the history that the terminals recorded."""

    storage: MemoryStorage
    entries: list[Entry]
    history: list[Line]
    refused: list[tuple[Request, str]]

    def commit(self, command: Command) -> Receipt:
        """Apply a command in a log entry of its own, and return its receipt."""
        stamp_ms = 1_700_000_000_000 + len(self.entries)
        return _append(self, encode_batch(stamp_ms, (command,)))[0]

    def settle(self, command: Command) -> Receipt:
        """Return the final receipt of a terminal's command."""
        return self.commit(command)

    def write(self, folder: Path) -> Path:
        """Write the evidence of three identical replicas to `folder`, and return it."""
        with Recorder(folder / "history-0.ndjson") as recorder:
            for line in self.history:
                recorder.write(line)
        for node in NODES:
            path = folder / f"ledger-{node}.ndjson"
            path.write_text("".join(f"{each}\n" for each in export_lines(self._frozen(node), node)))
        audit = Audit(
            node="",
            index=len(self.entries),
            chain_hash=self.entries[-1].hash.hex(),
            ledger_digest=digest(self.storage).hex(),
            totals_json="",
            records=0,
            problem="",
        )
        replicas = {
            "states": {},
            "counted": [f"{node}/disk-{node}" for node in NODES],
            "audits": [
                {**{name: getattr(audit, name) for name in Audit.__struct_fields__}, "node": node}
                for node in NODES
            ],
        }
        (folder / bundle.REPLICAS).write_text(json.dumps(replicas))
        return folder

    def _frozen(self, node: str) -> FrozenLedger:
        meta = Meta(f"disk-{node}", cluster_id="c")
        return FrozenLedger(
            meta, self.entries[-1], self.storage, lambda: iter(self.entries), lambda: None
        )


def generate_evidence(
    *, seed: int = 7, terminals: int = 4, actions: int = 300, into: SampleEvidence | None = None
) -> SampleEvidence:
    """Send `actions` requests from each terminal, with one log entry per settlement."""
    generated = into or SampleEvidence(MemoryStorage(), [], [], [])
    generated.history.append(Header("town", seed, 1_700_000_000_000.0))
    _append(generated, b"")
    generators = [
        TrafficGenerator(seed=seed, number=number, tag="TOWN", business_date=20261123)
        for number in range(terminals)
    ]
    for turn in range(actions):
        for terminal in generators:
            action = terminal.next()
            submit(generated, action.request, turn, again=action.again)
    return generated


def alter(
    folder: Path, name: str, change: Callable[[dict[str, Any]], dict[str, Any] | None]
) -> Evidence:
    """Rewrite one file line by line (None drops the line) and read the evidence again."""
    rewrite(folder / name, change)
    return bundle.read(folder)


def rewrite(path: Path, change: Callable[[dict[str, Any]], dict[str, Any] | None]) -> None:
    """Apply `change` to each line of an evidence file. None drops the line."""
    kept = []
    for line in path.read_bytes().splitlines():
        changed = change(msgspec.json.decode(line))
        if changed is not None:
            kept.append(changed)
    for each in kept:
        if each["kind"] == "end":
            each["lines"] = len(kept) - 1
    path.write_bytes(msgspec.json.Encoder().encode_lines(kept))


def submit(generated: SampleEvidence, request: Request, turn: int, *, again: bool) -> None:
    """Settle a request, and append its intent and result to the history."""
    call_id = f"{request.terminal}/{turn}"
    at_ms = float(turn)
    generated.history.append(Intent(call_id, request.key, at_ms, at_ms, request, again))
    response = _respond(generated, request)
    generated.history.append(
        ResultRecord(
            call_id,
            request.key,
            response.result or Result.UNKNOWN,
            at_ms,
            at_ms,
            at_ms + 1.0,
            1,
            "town",
            response.reply,
            response.code,
            response.detail,
        )
    )


def _respond(generated: SampleEvidence, request: Request) -> AttemptResult:
    message = encode(request)
    if isinstance(message, pb.InterimRequest):
        return decode(pb.InterimReply())
    if isinstance(message, pb.InquireRequest):
        found = inquire(generated.storage, message.idempotency_key)
        return decode(api_messages.inquire_reply(InquiryResult(found, len(generated.entries))))
    command = (
        api_messages.close_command(message)
        if isinstance(message, pb.CloseRequest)
        else api_messages.settle_command(message)
    )
    if not isinstance(command, Command):
        generated.refused.append((request, str(command)))
        return AttemptResult(decode(pb.InterimReply()).event, Result.REFUSED, detail=str(command))
    outcome: Receipt | Refusal | None = admit(generated.storage, [command])[0]
    if isinstance(outcome, Refusal):
        generated.refused.append((request, outcome.message))
        return AttemptResult(
            decode(pb.InterimReply()).event, Result.REFUSED, detail=outcome.message
        )
    if outcome is None:
        outcome = generated.settle(command)
    if request.call is Call.CLOSE:
        return decode(api_messages.close_reply(outcome))
    return decode(api_messages.settle_reply(outcome))


def _append(generated: SampleEvidence, payload: bytes) -> tuple[Receipt, ...]:
    index = len(generated.entries) + 1
    previous = generated.entries[-1].hash if generated.entries else GENESIS_HASH
    generated.entries.append(Entry(index, 1, payload, chain_hash(previous, index, 1, payload)))
    return apply_payload(generated.storage, index, payload)

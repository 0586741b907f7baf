"""Runs a user's code outside the load, one job per process.

In a process of its own, that code can hang, exit, print or patch the standard library without harm
to the command.
"""

from __future__ import annotations

import math
import numbers
import sys
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from decimal import Decimal
from itertools import islice
from pathlib import Path
from typing import Final, cast

import msgspec
import uvloop

from deploy.inputs.values import InputError
from deploy.state import PROJECT
from loadtest.client.system import Commands, Outcome, Payment, Reply, System
from loadtest.evidence.charges import Booking, SystemFile
from loadtest.load.own_system.calls import UserCode
from loadtest.load.own_system.loader import (
    UserCodeFailed,
    describe_type,
    load_system,
    running_user_code,
    to_reference,
)
from loadtest.load.own_system.pool import ConnectionPool, PooledConnection
from loadtest.runs.own_system import trial
from loadtest.runs.own_system.fork_server import ForkServer, serve
from loadtest.runs.own_system.instance import Instance

_MAX_ID_LENGTH: Final = 64
_MAX_AMOUNT: Final = 2**63
_BATCH_ROWS: Final = 1_000
# Kessai's packages go last, as in a wheel, so that they hide none of the user's libraries.
_MAIN: Final = f"import sys; sys.path.append(sys.argv.pop()); import {__name__} as m; m.main()"
_SERVER: Final[ContextVar[ForkServer]] = ContextVar("fork server")


class Job(msgspec.Struct, frozen=True, tag_field="job", tag=True):
    """Load the file, which must have the hash `sha256` if that is given."""

    path: str
    sha256: str


class Trial(Job, frozen=True):
    """Do `trial.Trial.run` with this `prefix`."""

    prefix: str
    methods: tuple[str, ...] = ()
    exceeds: bool = False


class Repeat(Job, frozen=True):
    """Send each of these payments once more."""

    payments: tuple[Payment, ...]


class ListCharges(Job, frozen=True):
    """Write the bookings with this `prefix` to the file `out`."""

    prefix: str
    out: str
    max_rows: int

    references: str = ""
    """A file of references with their ids, for a system that lists its own ids."""

    ids: str = ""
    """A file of the ids that were sent, for a system that can only look one up."""


class Answer(msgspec.Struct, frozen=True):
    """What a job has found."""

    file: SystemFile
    faults: dict[str, Commands]

    due: dict[str, int] = {}
    """The net charge that each trial payment must have."""

    ignored: int = 0
    """The listed rows that lacked the prefix."""

    by_reference: int = 0
    """The listed rows that had a reference in place of an id."""

    references: dict[str, str] = {}
    """The id of each trial payment, by its reference."""

    replies: dict[str, Reply] = {}
    """The reply to each repeat that was sent, by its id."""


class _Failure(msgspec.Struct, frozen=True):
    """An `InputError` in the child process."""

    message: str
    is_exception: bool


@contextmanager
def sharing_start_up() -> Iterator[ForkServer]:
    """Start Python only once for all jobs in this block. Each still gets a process of its own."""
    if outer := _SERVER.get(None):
        yield outer
        return
    server = ForkServer([sys.executable, "-P", "-c", _MAIN, str(PROJECT)])
    token = _SERVER.set(server)
    try:
        yield server
    finally:
        _SERVER.reset(token)
        server.close()


def run(job: Job, within_s: float) -> Answer:
    """Run a job in a child process, whose output goes to standard error. Raises `InputError`."""
    subject = f"{job.path}: {_describe(job)}"
    try:
        with sharing_start_up() as server:
            line = server.ask(msgspec.json.encode(job), within_s)
    except TimeoutError:
        raise InputError(f"{subject} did not return within {within_s:.0f} s") from None
    if not line:
        raise InputError(f"{subject} ended its process")
    answer, failure = msgspec.json.decode(line, type=tuple[Answer | None, _Failure | None])
    if failure:
        raise (UserCodeFailed if failure.is_exception else InputError)(failure.message)
    assert answer is not None
    return answer


def _describe(job: Job) -> str:
    """Name what the user's code does in a job."""
    activities = {Trial: "the trial payment", Repeat: "a repeated payment", ListCharges: "charges"}
    return activities.get(type(job), "loading the file")


# --- in the child process ------------------------------------------------------------------------


def main() -> None:
    """Do the jobs on standard input, and answer on standard output."""
    serve(_answer)


def _answer(request: bytes) -> bytes:
    job = msgspec.json.decode(request, type=Job | Trial | Repeat | ListCharges)
    result: tuple[Answer | None, _Failure | None]
    try:
        result = _do(job), None
    except (InputError, OSError) as problem:
        result = None, _Failure(str(problem), isinstance(problem, UserCodeFailed))
    return msgspec.json.encode(result)


def _do(job: Job) -> Answer:
    """Load the file, and do the rest of the job. Raises `InputError`."""
    file, kind = load_system(Path(job.path), job.sha256)
    if isinstance(job, Repeat):
        # Not `run`, which would wait for a task of the user's that ignores its cancellation.
        replies = uvloop.new_event_loop().run_until_complete(_send_again(kind, file, job))
        return Answer(file, {}, replies=replies)
    if isinstance(job, Trial):
        # As in the load, so that code which needs the main thread fails here, with its line.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(_try_out, kind, file, job).result()
    if isinstance(job, ListCharges):
        with _connected(kind, file) as system:
            return _write_charges(system, file, job)
    return Answer(file, dict(kind.faults))


@contextmanager
def _connected(kind: type[System], file: SystemFile) -> Iterator[Instance]:
    """Yield one connection. After an error it is left open, as the process is about to end."""
    with running_user_code(Path(file.path), "connecting"):
        system = Instance(kind, 0 if file.connection == "terminal" else None)
    yield system
    with running_user_code(Path(file.path), "close"):
        system.call("close")


async def _send_again(kind: type[System], file: SystemFile, job: Repeat) -> dict[str, Reply]:
    """Send the repeats in turn. One without a connection is left out. Raises `InputError`."""
    code = UserCode(kind, Path(file.path))
    pool = ConnectionPool(code, file.timeout_s, per_terminal=file.connection == "terminal")
    replies = {}
    for payment in job.payments:
        if isinstance(pooled := await pool.acquire(payment.terminal), PooledConnection):
            result, _ = await pool.call(pooled, "pay", payment)
            replies[payment.id] = Reply(result.outcome or Outcome.UNKNOWN, result.reference)
    await pool.close()
    return replies


def _try_out(kind: type[System], file: SystemFile, job: Trial) -> Answer:
    with _connected(kind, file) as system:
        sent = trial.Trial(system, file, job.prefix)
        sent.run(job.methods, exceeds=job.exceeds)
    return Answer(file, {}, due=sent.due, references=sent.references)


def _write_charges(system: Instance, file: SystemFile, job: ListCharges) -> Answer:
    """Write one list of charges. Raises `InputError`."""
    ids: dict[str, str] = {}
    if job.references:
        with open(job.references, "rb") as lines:
            ids = dict(map(msgspec.json.Decoder(tuple[str, str]).decode, lines))
    encode = msgspec.json.Encoder().encode
    rows = ignored = by_reference = 0
    path = Path(job.path)
    listed = (
        _call_look_up(system, path, Path(job.ids))
        if file.looks_up
        else _call_charges(system, path, job.prefix)
    )
    with open(job.out, "wb") as out:
        for row in listed:
            if ids and isinstance(row, tuple) and row and (name := to_reference(row[0])):
                # A system may use the payment's id as its reference.
                by_reference += ids.get(name, name) != name
                row = ids.get(name, name), *row[1:]
            if (booking := _parse_booking(row, job)) is None:
                ignored += 1
                continue
            rows += 1
            if rows > job.max_rows:
                raise InputError(
                    f"{job.path}: charges listed over {job.max_rows:,} bookings, far more than "
                    "were sent; does it return one page again and again?"
                )
            out.write(encode(booking) + b"\n")
    return Answer(file, {}, ignored=ignored, by_reference=by_reference)


def _call_charges(system: Instance, path: Path, prefix: str) -> Iterator[object]:
    """Yield the user's rows, each as a tuple if it is a sequence. Raises `InputError`."""
    with running_user_code(path, "charges"):
        listed: object = system.list_rows("charges", prefix)
        rows = map(_to_fields, listed) if isinstance(listed, Iterable) else None
    if isinstance(listed, dict):
        raise InputError(f"{path}: charges returned a dict, which cannot show a duplicate")
    if rows is None:
        raise InputError(
            f"{path}: charges returned {describe_type(listed)}; expected pairs of id and amount"
        )
    while True:
        with running_user_code(path, "charges"):
            batch = list(islice(rows, _BATCH_ROWS))
        if not batch:
            return
        yield from batch


def _call_look_up(system: Instance, path: Path, ids: Path) -> Iterator[object]:
    """Yield each id in a file with each of its amounts. Raises `InputError`."""
    with ids.open(encoding="ascii") as lines:
        for id_ in map(str.rstrip, lines):
            with running_user_code(path, "look_up"):
                found: object = system.list_rows("look_up", id_)
                is_list = isinstance(found, Iterable) and not isinstance(found, str | bytes | dict)
                amounts = list(cast(Iterable[object], found)) if is_list else [found]
            wrong = [each for each in amounts if not isinstance(each, numbers.Real | Decimal)]
            if wrong or not is_list:
                raise InputError(
                    f"{path}: look_up gave {describe_type((wrong or amounts)[0])}; return a list "
                    "of amounts, which is empty if the id is not found"
                )
            yield from ((id_, amount) for amount in amounts)


def _to_fields(row: object) -> object:
    """Return a row's fields as a tuple, or else the row. This can run a library's code."""
    if isinstance(row, str | bytes | Mapping):
        return row
    # A row of sqlite3 or of an ODBC driver may only have an index.
    return tuple(cast(Iterable[object], row)) if _is_sequence(row) else row


def _is_sequence(row: object) -> bool:
    """Whether `tuple` can take the object."""
    return isinstance(row, Iterable) or hasattr(row, "__getitem__")


def _parse_booking(row: object, job: ListCharges) -> Booking | None:
    """Return a row as a booking; None if it belongs to another run. Raises `InputError`."""
    expected = f"{job.path}: charges must list pairs of id and amount"
    if not isinstance(row, tuple):
        raise InputError(f"{expected}, but listed {describe_type(row)}")
    if len(row) != 2:
        raise InputError(f"{expected}, but a row has {len(row)} fields")
    id_, amount = row
    if not isinstance(id_, str):
        raise InputError(f"{expected}, but an id is {describe_type(id_)}, and not a str")
    id_ = id_.strip().upper()  # a fixed-width field pads it, and a database may fold its case
    if not id_.startswith(job.prefix):
        return None
    if len(id_) > _MAX_ID_LENGTH or not id_.isprintable():
        raise InputError(f"{expected}, but an id is too long or has control characters")
    if isinstance(amount, bool) or not isinstance(amount, numbers.Real | Decimal):
        raise InputError(f"{expected}, but an amount is {describe_type(amount)}; use int()")
    try:
        whole = int(math.trunc(amount))  # noqa: RUF046 - numpy returns its own type
    except (ArithmeticError, ValueError):  # infinite, or not a number
        whole = _MAX_AMOUNT
    if abs(whole) >= _MAX_AMOUNT or whole != amount:
        raise InputError(f"{expected}, but the amount of {id_} is no whole number of minor units")
    return id_, whole

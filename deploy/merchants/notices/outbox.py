"""The durable outbox: a SQLite file with the events, their messages and the history cursor.

Messages and cursor are written in one transaction. A power loss can undo the latest transactions;
the sender then derives or delivers the same messages again, under the same ids.
"""

import enum
import fcntl
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import apsw
import msgspec

from deploy.clusters import ClusterError
from deploy.merchants.notices.events import Cursor, Event
from deploy.merchants.notices.message import Message, message_id
from node.ledger.registry import Channel, Contact, Merchant

FORMAT: Final = 2
FILE: Final = "outbox.db"
_RESEND_MS: Final = 7 * 24 * 3600 * 1000
"""For this long after a window, a corrected contact gets the notice that the old one missed."""

# Only a contact's oldest pending message has a `due_ms`, so that each is notified in order.
_SCHEMA: Final = """
CREATE TABLE meta (cluster TEXT NOT NULL, cursor BLOB NOT NULL) STRICT;
CREATE TABLE events (
    number INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, event BLOB NOT NULL
) STRICT;
CREATE TABLE messages (
    id TEXT PRIMARY KEY, event INTEGER NOT NULL REFERENCES events,
    merchant TEXT NOT NULL, name TEXT NOT NULL, language TEXT NOT NULL,
    channel TEXT NOT NULL, address TEXT NOT NULL, destination TEXT NOT NULL,
    queued_ms INTEGER NOT NULL, state TEXT NOT NULL DEFAULT 'pending', due_ms INTEGER,
    attempts INTEGER NOT NULL DEFAULT 0, attempted_ms INTEGER, error TEXT NOT NULL DEFAULT ''
) STRICT;
CREATE INDEX by_event ON messages (event, state);
CREATE INDEX due ON messages (channel, attempts > 0, due_ms) WHERE due_ms IS NOT NULL;
CREATE INDEX pending ON messages (merchant, address, event) WHERE state = 'pending';
PRAGMA user_version = 1;
"""
# Only the sender uses this column, so the other commands also work on format 1.
_UPGRADE_TO_FORMAT_2: Final = """
ALTER TABLE messages ADD COLUMN unconfirmed INTEGER NOT NULL DEFAULT 0;
PRAGMA user_version = 2;
"""
_INSERT: Final = """INSERT INTO messages
(id, event, merchant, name, language, channel, address, destination, queued_ms)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (id)
DO UPDATE SET state = 'pending', queued_ms = excluded.queued_ms WHERE state = 'dropped'"""
_WINDOW_ID: Final = "CAST(events.event AS TEXT) ->> '$.window.id'"
_LATEST: Final = f"SELECT max(number), event FROM events GROUP BY {_WINDOW_ID}"
_DROP_SUPERSEDED: Final = f"""WITH named AS (SELECT number, {_WINDOW_ID} AS name FROM events)
UPDATE messages SET state = 'dropped'
WHERE state = 'failed' AND ? IN ('', merchant) AND (+event, merchant, address) IN (
    SELECT earlier.number, merchant, address FROM named AS earlier JOIN named AS later USING (name)
    JOIN messages ON event = later.number AND state != 'dropped'
    WHERE earlier.number < later.number AND ? IN ('', earlier.name)
    AND earlier.number IN (SELECT event FROM messages WHERE state = 'failed')
)"""
_RELEASE: Final = """UPDATE messages AS m INDEXED BY pending SET due_ms = 0
WHERE state = 'pending' AND due_ms IS NULL AND NOT EXISTS (
    SELECT 1 FROM messages INDEXED BY pending
    WHERE state = 'pending' AND merchant = m.merchant AND address = m.address AND event < m.event
)"""
_NEXT: Final = """SELECT id, events.event, merchant, name, language, address, attempts, queued_ms,
unconfirmed FROM messages JOIN events ON number = messages.event
WHERE channel = ? AND (attempts > 0) = ? AND due_ms <= ?
AND id NOT IN (SELECT value FROM json_each(?))
AND destination NOT IN (SELECT value FROM json_each(?)) ORDER BY due_ms LIMIT 1"""
_DELIVERIES: Final = """SELECT id, merchant, name, channel, address, state, attempts, attempted_ms,
due_ms, error FROM messages WHERE event = ? AND (? OR state != 'delivered')
ORDER BY merchant, channel, address"""


class State(enum.StrEnum):
    """A message's state. DROPPED: its contact left the registry, or has a later notice."""

    PENDING = "pending"
    DELIVERED = "delivered"
    FAILED = "failed"
    DROPPED = "dropped"


class Delivery(msgspec.Struct, frozen=True):
    """The progress of one message. A pending one without `due_ms` waits for an earlier notice."""

    id: str
    merchant: str
    name: str
    channel: str
    address: str
    state: str
    attempts: int
    attempted_ms: int | None
    due_ms: int | None
    error: str


class Broadcast(msgspec.Struct, frozen=True):
    """The progress of one event's messages."""

    window: str
    kind: str
    at_ms: int
    counts: dict[str, int]
    messages: list[Delivery]


def destination(contact: Contact) -> str:
    """Return where a contact's notices go: the webhook's server, or else the contact's address."""
    is_url = contact.channel is Channel.WEBHOOK
    return urlsplit(contact.address).netloc if is_url else contact.address


class Outbox:
    """Queues messages and records delivery attempts. Use `open_outbox`, from one thread."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self.cluster: str = self._execute_sql("SELECT cluster FROM meta")[0][0]

    def cursor(self) -> Cursor:
        """Return the last maintenance schedule and time for which notices have been queued."""
        return msgspec.json.decode(self._execute_sql("SELECT cursor FROM meta")[0][0], type=Cursor)

    def external_version(self) -> int:
        """Return a number that changes whenever another process writes to the outbox."""
        return int(self._connection.pragma("data_version"))

    def enqueue(
        self,
        cursor: Cursor,
        events: Sequence[Event],
        merchants: Mapping[str, Merchant],
        now_ms: int,
    ) -> None:
        """Queue a notice of each maintenance start, end or change for every merchant contact.

        The cursor is saved in the same transaction.
        """
        insert = "INSERT OR IGNORE INTO events (key, event) VALUES (?, ?) RETURNING number"
        with self._connection:
            self._execute_sql("UPDATE meta SET cursor = ?", msgspec.json.encode(cursor))
            for event in events:
                for (number,) in self._execute_sql(insert, event.key, msgspec.json.encode(event)):
                    self._add_messages(number, event, merchants, now_ms)
            if events:
                self._execute_sql(_RELEASE)

    def _add_messages(
        self, number: int, event: Event, merchants: Mapping[str, Merchant], now_ms: int
    ) -> None:
        """Queue one message about a maintenance event for each contact of the given merchants."""
        for name, merchant in merchants.items():
            for contact in merchant.contacts:
                key = message_id(self.cluster, event, name, contact)
                who = (name, merchant.name, merchant.language)
                where = (contact.channel, contact.address, destination(contact))
                self._execute_sql(_INSERT, key, number, *who, *where, now_ms)

    def update_contacts(self, merchants: Mapping[str, Merchant], now_ms: int) -> None:
        """Cancel unsent notices to removed addresses, and queue current ones for new addresses.

        The notice of a recently ended window goes only to the merchants with a removed contact that
        missed it.
        """
        cursor = self.cursor()
        unfinished = {w.id for w in cursor.schedule.windows if w.end_ms > cursor.through_ms}
        latest = [
            (n, msgspec.json.decode(text, type=Event)) for n, text in self._execute_sql(_LATEST)
        ]
        known = {(name, each.address) for name, m in merchants.items() for each in m.contacts}
        select = "SELECT id, merchant, address FROM messages WHERE state IN ('pending', 'failed')"
        gone = [
            (key,)
            for key, name, address in self._execute_sql(select)
            if (name, address) not in known
        ]
        update = "UPDATE messages SET state = 'dropped', due_ms = NULL WHERE id = ?"
        dropped = "SELECT merchant FROM messages WHERE event = ? AND state = 'dropped'"
        with self._connection:
            self._connection.executemany(update, gone)
            for number, event in latest:
                if event.window.id in unfinished:
                    self._add_messages(number, event, merchants, now_ms)
                elif cursor.through_ms < event.window.end_ms + _RESEND_MS:
                    names = {
                        name for (name,) in self._execute_sql(dropped, number)
                    } & merchants.keys()
                    missed = {name: merchants[name] for name in names}
                    self._add_messages(number, event, missed, now_ms)
            self._execute_sql(_RELEASE)

    def next_due(
        self,
        channel: Channel,
        now_ms: int,
        *,
        retry: bool,
        in_flight: Collection[str] = (),
        busy: Collection[str] = (),
    ) -> Message | None:
        """Return the next due message that is not in flight or for a busy destination, if any.

        `retry` selects retries instead of first attempts.
        """
        rows = self._execute_sql(
            _NEXT, channel, retry, now_ms, json.dumps([*in_flight]), json.dumps([*busy])
        )
        if not rows:
            return None
        key, encoded, merchant, name, language, address, *progress = rows[0]
        event, contact = msgspec.json.decode(encoded, type=Event), Contact(channel, address)
        return Message(key, event, merchant, name, language, contact, *progress)

    def count_copy(self, message: Message) -> None:
        """Count a mail that is about to be sent as unconfirmed, until `record` corrects that."""
        update = "UPDATE messages SET unconfirmed = unconfirmed + 1 WHERE id = ?"
        self._execute_sql(update, message.id)

    def record(
        self,
        message: Message,
        state: State,
        now_ms: int,
        error: str = "",
        due_ms: int | None = None,
        unconfirmed: int = 0,
    ) -> None:
        """Save the outcome of an attempt to deliver a notice to a merchant.

        A message that stays pending needs `due_ms`, and its number of `unconfirmed` copies.
        """
        update = """UPDATE messages SET state = ?, attempts = attempts + 1, attempted_ms = ?,
        error = ?, due_ms = ?, unconfirmed = ? WHERE id = ? AND state = 'pending'"""
        with self._connection:
            self._execute_sql(update, state, now_ms, error, due_ms, unconfirmed, message.id)
            release = f"{_RELEASE} AND merchant = ? AND address = ?"
            self._execute_sql(release, message.merchant, message.contact.address)

    def retry(self, now_ms: int, window: str = "", merchant: str = "") -> int:
        """Make failed and pending messages due now, and count them. Empty filters match all.

        A failed message is dropped instead if its contact has a later notice of the same window.
        Even an undelivered one counts: it may be in flight, or have arrived without confirmation.
        """
        update = f"""UPDATE messages SET state = 'pending', queued_ms = ?
        WHERE state IN ('pending', 'failed') AND ? IN ('', merchant) AND event IN (
            SELECT number FROM events WHERE ? IN ('', {_WINDOW_ID})
        ) RETURNING merchant, address"""
        # Another window's notice may be ahead in a contact's queue.
        end_backoff = """UPDATE messages SET due_ms = NULL
        WHERE state = 'pending' AND merchant = ? AND address = ?"""
        with self._connection:
            self._execute_sql(_DROP_SUPERSEDED, merchant, window)
            contacts = self._execute_sql(update, now_ms, merchant, window)
            self._connection.executemany(end_backoff, set(contacts))
            self._execute_sql(_RELEASE)
        return len(contacts)

    def broadcasts(self, window: str = "", *, delivered: bool = False) -> list[Broadcast]:
        """List each maintenance notice with its delivery counts and undelivered messages.

        The oldest event comes first. With `delivered`, all its messages are listed.
        """
        count = "SELECT state, count(*) FROM messages WHERE event = ? GROUP BY state"
        found = []
        with self._connection:
            for number, encoded in self._execute_sql(
                "SELECT number, event FROM events ORDER BY number"
            ):
                event = msgspec.json.decode(encoded, type=Event)
                if window in ("", event.window.id):
                    counts = dict.fromkeys(map(str, State), 0) | dict(
                        self._execute_sql(count, number)
                    )
                    rows = [
                        Delivery(*row) for row in self._execute_sql(_DELIVERIES, number, delivered)
                    ]
                    found.append(Broadcast(event.window.id, event.kind, event.at_ms, counts, rows))
        return found

    def _execute_sql(self, statement: str, *bindings: str | int | bytes | None) -> list[Any]:
        """Run one SQL statement on the outbox's SQLite database, and return all its rows."""
        return self._connection.execute(statement, bindings).fetchall()


@contextmanager
def open_outbox(folder: Path, *, sender_of: str = "") -> Iterator[Outbox]:
    """Open the SQLite queue of merchant notices for a `with` block.

    With `sender_of`, a cluster name, lock out other senders and create the queue if needed. Raises
    `ClusterError`.
    """
    file = folder / FILE
    try:
        with ExitStack() as stack:
            if sender_of:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                lock = stack.enter_context((folder / "sender.lock").open("w"))
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                file.touch(mode=0o600)
            elif not file.exists():
                raise ClusterError(f"{folder} has no outbox: `kessai notices serve` creates it")
            connection = stack.enter_context(closing(apsw.Connection(str(file))))
            connection.set_busy_timeout(60_000)
            if sender_of and not connection.pragma("user_version"):
                _create_outbox_schema(connection, sender_of)
            if not 1 <= (version := connection.pragma("user_version")) <= FORMAT:
                raise ClusterError(f"{file} has format {version}; this release reads 1 to {FORMAT}")
            connection.pragma("synchronous", "normal")
            outbox = Outbox(connection)
            if sender_of not in ("", outbox.cluster):
                raise ClusterError(f"{file} belongs to cluster {outbox.cluster}, not {sender_of}")
            if sender_of and version == 1:
                with connection:
                    connection.execute(_UPGRADE_TO_FORMAT_2)
            yield outbox
    except BlockingIOError as problem:
        raise ClusterError(f"another sender is using {folder}") from problem
    except (OSError, apsw.Error) as problem:
        raise ClusterError(f"{file}: {problem}") from problem


def _create_outbox_schema(connection: apsw.Connection, cluster: str) -> None:
    """Create the SQLite tables of a new merchant notice outbox, and record its cluster."""
    connection.pragma("journal_mode", "wal")
    with connection:
        connection.execute(_SCHEMA)
        connection.execute(
            "INSERT INTO meta VALUES (?, ?)", (cluster, msgspec.json.encode(Cursor()))
        )

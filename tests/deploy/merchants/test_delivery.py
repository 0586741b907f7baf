"""The outbox and its delivery to a real SMTP server and HTTPS endpoint."""

import asyncio
import base64
import hmac
import json
import lzma
import socket
import sqlite3
import threading
from contextlib import asynccontextmanager, closing
from email import message_from_bytes
from email.header import decode_header, make_header
from email.utils import getaddresses
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiosmtpd.smtp import SMTP, AuthResult
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.clusters import ClusterError
from deploy.merchants.notices.channels import Channels, DeliveryError
from deploy.merchants.notices.events import Cursor, Event, Kind
from deploy.merchants.notices.message import Message, message_id
from deploy.merchants.notices.outbox import State, open_outbox
from deploy.merchants.notices.sender import Dispatcher
from deploy.merchants.notices.settings import Retry, Settings, Smtp, Webhooks
from deploy.merchants.notices.signing import signature
from loadtest.drills.steps.renewal.expectations import missing_notices
from node.ledger.registry import Channel, Contact, Contract, Merchant
from tests.compatibility.command_line import kessai
from tests.deploy.merchants.samples import (
    EXAMPLE_REGISTRY,
    FIRST,
    HOUR_MS,
    SCHEDULE,
    SECOND,
    FaultyReceiver,
)
from tests.waiting import until_async

KINDS = [Kind.STARTED, Kind.ENDED]
EVENTS = [Event(Kind.STARTED, FIRST.start_ms, 1, FIRST), Event(Kind.ENDED, FIRST.end_ms, 1, FIRST)]
MAIL = Message("id", EVENTS[0], "M", "", "", Contact(Channel.EMAIL, "a@shop.example"))


def merchant(*addresses, name=""):
    contacts = (Contact(Channel.EMAIL if "@" in a else Channel.WEBHOOK, a) for a in addresses)
    return Merchant(name, (Contract.CREDIT,), tuple(contacts))


def notices(folder, *arguments):
    return kessai("notices", *arguments, "-t", "one-site-3node", "--state", folder)


@asynccontextmanager
async def dispatching(outbox, channels):
    async def run():
        async with asyncio.TaskGroup() as tasks:
            Dispatcher(outbox, channels, print).start(tasks)

    async with asyncio.TaskGroup() as outer:
        task = outer.create_task(run())
        yield
        task.cancel()


@pytest.mark.soak(ci=True)
async def test_hanging_recipients_do_not_block_ordered_delivery_to_the_others(tmp_path):
    """Merchants get maintenance notices in order even while another's mail or webhook hangs."""
    name = "=?utf-8?q?=0ABcc:_x@y.example?= <b>"
    flaky = ("flaky@shop.example", "https://flaky.example/")
    alive = {"FLAKY": merchant(*flaky, name=name), **EXAMPLE_REGISTRY.merchants}
    # More hanging webhooks than connections, and first in the queue.
    hooks = [f"https://dead.example/{number}" for number in range(6)]
    dead = {"DEAD": merchant("dead@shop.example", "gone@shop.example", *hooks)}
    receiver = FaultyReceiver(tmp_path)
    with receiver.listening(), open_outbox(tmp_path, sender_of="c") as outbox:
        channels, retry = receiver.channels(), Retry(timeout_s=86_400, first_delay_s=0.01)
        channels.settings = replace(
            channels.settings, retry=retry, webhooks=Webhooks(connections=4)
        )
        outbox.enqueue(Cursor(SCHEDULE, wall_ms()), EVENTS, dead | alive, wall_ms())
        final = {"delivered": 8, "failed": 1, "pending": 7, "dropped": 0}
        async with dispatching(outbox, channels):
            await until_async(lambda: all(each.counts == final for each in outbox.broadcasts()))
    assert not list(missing_notices(receiver.received, alive, FIRST.id, KINDS))
    for address in flaky:
        first, duplicate, end = (each for each in receiver.received if each.address == address)
        assert first == duplicate
        assert first.id != end.id
        assert name in first.text
    listed = notices(tmp_path, "list", "--check")
    assert listed.exit_code == 1
    assert "gone@shop.example; attempt 1: SMTP 550 no such  user" in listed.stdout
    assert "dead@shop.example; waits for an earlier notice" in listed.stdout
    assert "MARKET" not in listed.stdout
    # The rehearsal's check can fail.
    assert len(list(missing_notices(receiver.received, dead, FIRST.id, KINDS))) == 8
    assert len(list(missing_notices(receiver.received, alive, FIRST.id, KINDS[::-1]))) == 8
    assert list(missing_notices([], {}, FIRST.id, KINDS))


@pytest.mark.soak(ci=True)
async def test_hung_dns_lookup_for_one_webhook_host_does_not_delay_other_notices(
    tmp_path, receiver, monkeypatch
):
    released, resolve, lookups = threading.Event(), socket.getaddrinfo, []

    def getaddrinfo(host, *arguments, **options):
        if host not in ("dead.example", b"dead.example"):
            return resolve(host, *arguments, **options)
        lookups.append(host)
        released.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    settings = receiver.channels().settings
    settings = replace(settings, retry=Retry(timeout_s=86_400), webhooks=Webhooks(connections=256))
    chain = {f"SHOP-{number}": merchant("https://dead.example/") for number in range(64)}
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, chain, wall_ms())
        try:
            async with dispatching(outbox, Channels(settings)):
                await until_async(lambda: len(lookups) == len(chain))
                # Polling the cluster and every other lookup need a thread too.
                await until_async(asyncio.create_task(asyncio.to_thread(int)).done)
        finally:
            released.set()


@pytest.mark.soak(ci=True)
async def test_undeliverable_notice_is_marked_failed_and_can_be_retried(tmp_path, receiver):
    channels = receiver.channels()
    working, channels.settings = channels.settings, replace(channels.settings, smtp=None)
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(SCHEDULE, 2**50), EVENTS, {"M": merchant("a@shop.example")}, now_ms=0)
        async with dispatching(outbox, channels):
            await until_async(lambda: outbox.broadcasts()[-1].counts["failed"])
            channels.settings = working
            assert notices(tmp_path, "retry", "--merchant", "X").stdout == "queued again: 0\n"
            mistyped = notices(tmp_path, "retry", "--window", "typo")
            assert mistyped.exit_code == 1
            assert "no notices for window 'typo'" in mistyped.stderr
            assert notices(tmp_path, "retry", "--window", FIRST.id).stdout == "queued again: 1\n"
            await until_async(lambda: outbox.broadcasts()[-1].counts["delivered"])
    assert notices(tmp_path, "list", "--check").exit_code == 0


def test_notice_retry_backoff_survives_a_restart_and_ends_when_the_contact_is_removed(tmp_path):
    assert [Retry().delay_s(each) for each in (1, 2, 3, 9999)] == [5, 10, 20, 600]
    merchants = {"M": merchant("a@shop.example")}
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, merchants, 0)
        message = outbox.next_due(Channel.EMAIL, 0, retry=False)
        outbox.record(message, State.PENDING, 1, "refused", due_ms=5000)
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, merchants, 0)
        assert outbox.next_due(Channel.EMAIL, 5000, retry=False) is None
        assert outbox.next_due(Channel.EMAIL, 4999, retry=True) is None
        assert outbox.next_due(Channel.EMAIL, 5000, retry=True).id == message.id
        outbox.update_contacts({"M": merchant("b@shop.example")}, 0)
        assert outbox.next_due(Channel.EMAIL, 5000, retry=True) is None


def attempt(outbox, state):
    """Ends every mail that is due in `state`, and lists them."""
    while message := outbox.next_due(Channel.EMAIL, 0, retry=False) or outbox.next_due(
        Channel.EMAIL, 0, retry=True
    ):
        outbox.record(message, state, 0)
        yield message.contact.address, message.event


def test_added_contact_gets_the_latest_notice_of_each_upcoming_service_window(tmp_path):
    """A newly added merchant address is sent only the latest notice about upcoming maintenance."""
    coming = [Event(kind, FIRST.end_ms, 1, SECOND) for kind in (Kind.ANNOUNCED, Kind.CHANGED)]
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, {"M": merchant("a@x")}, 0)
        assert len(list(attempt(outbox, State.DELIVERED))) == len(EVENTS)
        outbox.enqueue(Cursor(SCHEDULE, FIRST.end_ms), coming, {"M": merchant("a@x")}, 0)
        for addresses, new in ((["b@x"], ["b@x"]), (["a@x", "b@x"], ["a@x"]), (["a@x"], [])):
            outbox.update_contacts({"M": merchant(*addresses)}, 0)
            assert list(attempt(outbox, State.DELIVERED)) == [(each, coming[1]) for each in new]


@pytest.mark.parametrize("kind", [Kind.ENDED, Kind.ROLLED_BACK, Kind.CANCELLED])
@pytest.mark.parametrize(("days", "resent"), [(6, True), (8, False)])
def test_corrected_address_gets_the_last_notice_that_failed_at_the_old_address(
    tmp_path, kind, days, resent
):
    """Fixing a merchant's mistyped address resends a recent notice that was undeliverable."""
    last = Event(kind, FIRST.end_ms, 2, FIRST)
    cursor = Cursor(through_ms=FIRST.end_ms + days * 24 * HOUR_MS)
    with open_outbox(tmp_path, sender_of="c") as outbox:
        before = {"M": merchant("typo@x"), "LEFT": merchant("left@x")}
        outbox.enqueue(cursor, [EVENTS[0], last], before, 0)
        assert len(list(attempt(outbox, State.FAILED))) == 4
        outbox.update_contacts({"M": merchant("right@x"), "NEW": merchant("new@x")}, 0)
        assert list(attempt(outbox, State.DELIVERED)) == [("right@x", last)] * resent


def test_window_start_notice_is_not_retried_after_the_end_notice_was_delivered(tmp_path):
    """A merchant is not told that maintenance starts after being told that it has ended."""
    other = Event(Kind.ANNOUNCED, 0, 1, SECOND)
    with open_outbox(tmp_path, sender_of="c") as outbox:
        for events, state in (([other, EVENTS[0]], State.FAILED), (EVENTS[1:], State.DELIVERED)):
            outbox.enqueue(Cursor(), events, {"M": merchant("a@x")}, 0)
            assert len(list(attempt(outbox, state))) == len(events)
        assert outbox.retry(0) == 1
        assert list(attempt(outbox, State.DELIVERED)) == [("a@x", other)]
        assert not any(each.counts["failed"] for each in outbox.broadcasts())


@pytest.mark.parametrize("end_state", [State.PENDING, State.FAILED])
def test_window_start_notice_is_not_retried_while_the_end_notice_may_have_arrived(
    tmp_path, end_state
):
    """A failed "maintenance started" notice is not resent if "ended" may have been received.

    A pending notice may be in flight, and a failed one may only lack its confirmation.
    """
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, {"M": merchant("a@x")}, 0)
        outbox.record(outbox.next_due(Channel.EMAIL, 0, retry=False), State.FAILED, 0)
        if end_state is State.FAILED:
            assert len(list(attempt(outbox, State.FAILED))) == 1
        assert outbox.retry(0, merchant="OTHER") == outbox.retry(0, SECOND.id) == 0
        assert outbox.broadcasts()[0].counts["failed"] == 1
        assert outbox.retry(0) == 1
        assert list(attempt(outbox, State.DELIVERED)) == [("a@x", EVENTS[1])]


def test_manual_notice_retry_also_sends_the_contacts_earlier_pending_notice(tmp_path):
    """Retrying one notice by hand first sends the same recipient's older, queued notice."""
    events = [EVENTS[0], Event(Kind.ANNOUNCED, FIRST.end_ms, 1, SECOND)]
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), events, {"M": merchant("a@x")}, 0)
        first = outbox.next_due(Channel.EMAIL, 0, retry=False)
        outbox.record(first, State.PENDING, 0, "refused", due_ms=600_000)
        assert outbox.retry(0, SECOND.id) == 1
        assert list(attempt(outbox, State.DELIVERED)) == [("a@x", each) for each in events]


async def test_sending_mail_does_not_rescan_the_webhook_queue(tmp_path, monkeypatch):
    """The mail and webhook senders are independent: a mail does not trigger a webhook query."""
    monkeypatch.setattr("deploy.merchants.notices.sender._IDLE_S", None)
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, {"M": merchant("a@x")}, 0)
        outbox.next_due = scans = Mock(wraps=outbox.next_due)
        async with dispatching(outbox, Channels(Settings())):
            await until_async(lambda: outbox.broadcasts()[-1].counts["failed"])
    assert [each.args[0] for each in scans.call_args_list].count(Channel.WEBHOOK) == 2


@pytest.mark.parametrize("name", ["", "Sample Co., Ltd. <Desk>" * 4, "見本決済 Co., Ltd." * 6])
def test_long_sender_name_is_not_split_in_the_mail_header(name):
    smtp = Smtp("localhost", "from@centre.example", name)
    mail = message_from_bytes(Channels(Settings())._compose(MAIL, smtp, "a@shop.example"))
    [(shown, address)] = getaddresses(["".join(mail["From"].splitlines())])
    assert (str(make_header(decode_header(shown))), address) == (name, smtp.sender)


@pytest.mark.parametrize("number", [1, 2])
def test_notice_outbox_in_each_format_opens_with_unchanged_message_ids(tmp_path, number):
    fixture = Path(__file__).with_name(f"outbox-format-{number}.db.xz")
    (tmp_path / "outbox.db").write_bytes(lzma.decompress(fixture.read_bytes()))
    with open_outbox(tmp_path) as unconverted:  # only a sender converts it
        assert unconverted.retry(0) > 0
        assert unconverted.broadcasts()
    with open_outbox(tmp_path, sender_of="c") as outbox:
        assert outbox.cursor().schedule == SCHEDULE
        message = outbox.next_due(Channel.WEBHOOK, 0, retry=False)
        assert message.id == message_id("c", EVENTS[0], "HOTEL", message.contact)


def test_missing_idle_locked_foreign_or_damaged_notice_outbox_is_reported(tmp_path):
    """A missing, unserved, locked, other cluster's or corrupt notification queue gives an error."""
    assert "has no outbox" in notices(tmp_path, "list").output
    with open_outbox(tmp_path, sender_of="c"):
        assert notices(tmp_path, "list", "--check").exit_code == 1
        with pytest.raises(ClusterError, match="another sender"):
            open_outbox(tmp_path, sender_of="c").__enter__()
    with pytest.raises(ClusterError, match="belongs to cluster c"):
        open_outbox(tmp_path, sender_of="other").__enter__()
    with closing(sqlite3.connect(tmp_path / "outbox.db")) as connection:
        connection.execute("PRAGMA user_version = 3")
    assert "has format 3" in notices(tmp_path, "list").output
    (tmp_path / "outbox.db").write_text("x" * 4096)
    assert "not a database" in notices(tmp_path, "list").output


async def test_mail_address_with_consecutive_dots_stays_quoted_in_envelope_and_header(receiver):
    address, channels = '"a..b."@carrier.example', receiver.channels()
    channels.settings = replace(channels.settings, retry=Retry(timeout_s=300))
    message = Message("id", EVENTS[0], "M", "", "", Contact(Channel.EMAIL, address))
    await channels.send(message)
    assert [each.address for each in receiver.received] == [address]
    assert f"To: {address}\r\n".encode() in channels._compose(
        message, channels.settings.smtp, address
    )


@pytest.mark.soak(ci=True)
async def test_notice_delivery_fails_with_an_untrusted_server_or_a_wrong_webhook_key(receiver):
    settings = receiver.channels().settings
    settings = replace(settings, retry=Retry(timeout_s=300))
    hook = Message("id", EVENTS[0], "M", "", "", Contact(Channel.WEBHOOK, receiver.url))
    untrusting = Channels(replace(settings, ca_file=""))
    for message in (MAIL, hook):
        with pytest.raises(DeliveryError, match="CERTIFICATE_VERIFY_FAILED"):
            await untrusting.send(message)
    with pytest.raises(DeliveryError, match="HTTP 401"):
        await Channels(settings, webhook_key=b"wrong").send(hook)
    assert not receiver.received


@pytest.mark.soak(ci=True)
@pytest.mark.filterwarnings("ignore:Session.login_data")
@pytest.mark.parametrize("tls", ["implicit", "starttls"])
async def test_smtp_password_is_only_sent_over_tls(receiver, tls):
    logins = []

    def log_in(server, session, envelope, mechanism, data):
        logins.append(tuple(data))
        return AuthResult(success=True)

    server = await asyncio.get_running_loop().create_server(
        lambda: SMTP(receiver, hostname="localhost", authenticator=log_in, auth_require_tls=False),
        "127.0.0.1",
        0,
        ssl=receiver.tls if tls == "implicit" else None,
    )
    settings = receiver.channels().settings
    smtp = replace(settings.smtp, port=server.sockets[0].getsockname()[1], tls=tls, username="me")
    channels = Channels(
        replace(settings, smtp=smtp, retry=Retry(timeout_s=300)), smtp_password="pw"
    )
    with closing(server):
        if tls == "implicit":
            await channels.send(MAIL)
            assert (logins, len(receiver.received)) == ([(b"me", b"pw")], 1)
        else:
            with pytest.raises(DeliveryError, match="STARTTLS"):
                await channels.send(MAIL)
            assert not logins


def test_webhook_signature_verifies_with_a_secret_unique_to_the_merchant(monkeypatch):
    monkeypatch.setenv("KESSAI_WEBHOOK_KEY", "short")
    assert "at least 32 characters" in kessai("notices", "secret", "A").output
    monkeypatch.setenv("KESSAI_WEBHOOK_KEY", "k" * 32)
    mine, other = (json.loads(kessai("notices", "secret", m, "--json").stdout) for m in "AB")
    digest = hmac.digest(base64.b64decode(mine["secret"][6:]), b"id.17.{}", "sha256")
    assert signature(mine["secret"], "id", "17", b"{}") == "v1," + base64.b64encode(digest).decode()
    assert mine["secret"] != other["secret"]

"""What the sender does with each reply of a real SMTP server, HTTPS server and proxy."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress
from email.utils import formatdate
from urllib.parse import urlsplit

import pytest
from aiosmtpd.smtp import SMTP, AuthResult
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from starlette.responses import Response

from coordinator.runtime.clocks import wall_ms
from deploy.merchants.notices.channels import DeliveryError
from deploy.merchants.notices.events import Cursor
from deploy.merchants.notices.message import Message
from deploy.merchants.notices.outbox import open_outbox
from deploy.merchants.notices.pause import ChannelPause
from deploy.merchants.notices.replies import (
    MAX_RETRY_AFTER_S,
    Failure,
    classify_smtp,
    parse_retry_after,
)
from deploy.merchants.notices.settings import Retry, Webhooks
from loadtest.drills.steps.renewal.receiver import LocalReceiver
from node.ledger.registry import Channel, Contact
from tests.deploy.merchants.test_delivery import EVENTS, MAIL, dispatching, merchant, notices
from tests.waiting import LIMIT_S, until_async

HOOK = Message("id", EVENTS[0], "M", "", "", Contact(Channel.WEBHOOK, "https://shop.example/"))
NEVER_S = 86_400


class ScriptedReceiver(LocalReceiver):
    """`replies` has the next replies to MAIL, RCPT, DATA and POST; afterwards it accepts."""

    def __init__(self, folder):
        super().__init__(folder)
        self.replies = {"MAIL": [], "RCPT": [], "DATA": [], "POST": []}

    def next_reply(self, command):
        return self.replies[command].pop(0) if self.replies[command] else None

    async def handle_MAIL(self, server, session, envelope, address, options):
        envelope.mail_from = address
        return self.next_reply("MAIL") or "250 OK"

    async def handle_RCPT(self, server, session, envelope, address, options):
        envelope.rcpt_tos.append(address)
        return self.next_reply("RCPT") or "250 OK"

    async def handle_DATA(self, server, session, envelope):
        reply = self.next_reply("DATA")
        if isinstance(reply, str):
            return reply
        accepted = await super().handle_DATA(server, session, envelope)
        if reply:
            await reply(server)
        return accepted

    async def handle_webhook(self, request):
        return self.next_reply("POST") or await super().handle_webhook(request)


@pytest.fixture(scope="module")
def shared_receiver(tmp_path_factory):
    made = ScriptedReceiver(tmp_path_factory.mktemp("receiver"))
    with made.listening():
        yield made, made.channels()


@pytest.fixture
def receiver(shared_receiver):
    made, _ = shared_receiver
    for each in (made.received, *made.replies.values()):
        each.clear()
    return made


@pytest.fixture
def channels(shared_receiver):
    _, made = shared_receiver
    usual = made.settings
    made.settings = replace(usual, retry=Retry(timeout_s=LIMIT_S, first_delay_s=0.01))
    yield made
    made.settings = usual


def configure(channels, table, **changes):
    changed = replace(getattr(channels.settings, table), **changes)
    channels.settings = replace(channels.settings, **{table: changed})


async def error_of(channels, message):
    with pytest.raises(DeliveryError) as raised:
        await channels.send(message)
    return raised.value


def messages(outbox):
    return [each for notice in outbox.broadcasts(delivered=True) for each in notice.messages]


def states(outbox):
    return [each.state for each in messages(outbox)]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("command", "reply", "expected"),
    [
        ("MAIL", "550 5.7.1 Not your address", Failure.CHANNEL_DOWN),
        ("RCPT", "530 5.7.0 Authentication required", Failure.CHANNEL_DOWN),
        ("RCPT", "421 4.7.0 Too many connections", Failure.CHANNEL_DOWN),
        ("RCPT", "554 5.7.1 <a@shop.example>: Relay access denied", Failure.SENDER_REFUSED),
        ("RCPT", "550 relay not permitted", Failure.SENDER_REFUSED),
        ("RCPT", "550 5.4.5 Limit exceeded", Failure.SENDER_REFUSED),
        ("RCPT", "550 5.1.8 Domain not found", Failure.SENDER_REFUSED),
        ("RCPT", "550 5.1.1 User unknown in relay recipient table", Failure.REJECTED),
        ("RCPT", "552 5.2.2 Over the message quota", Failure.REJECTED),
        ("RCPT", "550 <relay@shop.example> is unknown", Failure.REJECTED),
        ("RCPT", "450 4.2.0 Greylisted", Failure.TEMPORARY),
        ("RCPT", "554 5.7.1 Access denied", Failure.TEMPORARY),
        ("DATA", "554 5.7.1 Rejected as spam from this sender", Failure.REJECTED),
        ("DATA", "552 5.3.4 Too big", Failure.REJECTED),
        ("DATA", "451 4.3.0 Queue file write error", Failure.TEMPORARY),
        ("DATA", "550 5.4.5 Limit exceeded", Failure.SENDER_REFUSED),
        ("DATA", "454 Throttling failure", Failure.SENDER_REFUSED),
        ("DATA", "not a reply", Failure.UNCONFIRMED),
    ],
)
async def test_smtp_reply_is_classified_by_its_cause(receiver, channels, command, reply, expected):
    receiver.replies[command].append(reply)
    error = await error_of(channels, MAIL)
    assert (error.failure, error.permanent) == (expected, expected is Failure.REJECTED)
    assert reply in str(error)


async def test_mail_refused_after_data_fails_without_blocking_the_next_notice(
    tmp_path, receiver, channels
):
    """A mail whose content the SMTP server rejects is marked failed; the next is delivered."""
    receiver.replies["DATA"].append("554 5.7.1 Content rejected")
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, {"M": merchant("a@shop.example")}, wall_ms())
        async with dispatching(outbox, channels):
            await until_async(lambda: "pending" not in states(outbox))
        assert states(outbox) == ["failed", "delivered"]


@pytest.mark.soak(ci=True)
async def test_mail_refused_for_relaying_is_delivered_after_the_repair(
    tmp_path, receiver, channels
):
    """Mail rejected with `Relay access denied` is retried until the server accepts it."""
    receiver.replies["RCPT"] += ["554 5.7.1 Relay access denied"] * 3
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS, {"M": merchant("a@x.example", "b@x.example")}, wall_ms())
        async with dispatching(outbox, channels):
            await until_async(lambda: "pending" not in states(outbox))
        assert states(outbox) == ["delivered"] * 4


@pytest.mark.soak(ci=True)
@pytest.mark.filterwarnings("ignore:Session.login_data")
async def test_refused_login_pauses_the_channel_until_a_manual_retry(tmp_path, receiver, channels):
    """A rejected SMTP login pauses mail; a manual retry tries one, and sends all if it works."""
    login = AuthResult(success=False, handled=False)
    server = await asyncio.get_running_loop().create_server(
        lambda: SMTP(
            receiver, hostname="localhost", tls_context=receiver.tls, authenticator=lambda *_: login
        ),
        "127.0.0.1",
        0,
    )
    configure(channels, "smtp", port=server.sockets[0].getsockname()[1], username="me")
    configure(channels, "retry", first_delay_s=NEVER_S, max_delay_s=NEVER_S)
    shops = {f"M{number}": merchant(f"{number}@shop.example") for number in range(12)}

    def errors():
        return [each.error[:8] for each in messages(outbox) if each.attempts]

    with closing(server), open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS[:1], shops, wall_ms())
        async with dispatching(outbox, channels):
            await until_async(lambda: len(errors()) >= 4)
            assert notices(tmp_path, "retry").exit_code == 0
            await until_async(lambda: len(errors()) >= 5)
            assert errors() == ["SMTP 535"] * 5  # the first four connections, and one trial
            login.success = True
            assert notices(tmp_path, "retry").exit_code == 0
            await until_async(lambda: set(states(outbox)) == {"delivered"})
        assert sum(each.attempts for each in messages(outbox)) == 5 + len(shops)


def test_channel_pause_doubles_once_per_round_of_concurrent_failures():
    """The sending backoff doubles once per outage round, not once per concurrent failed message."""
    pause, delays = ChannelPause(), []
    for failure in (*[Failure.CHANNEL_DOWN] * 3, *[Failure.SENDER_REFUSED] * 2, Failure.REJECTED):
        before = pause.failures
        for _ in range(4):
            pause.record(failure, before, Retry(), 0)
        delays.append(pause.until_ms)
    assert delays == [5000, 10_000, 20_000, 5000, 5000, 0]


async def test_relay_may_take_longer_than_the_attempt_timeout_to_accept_a_mail(
    receiver, channels, monkeypatch
):
    """Waiting for the SMTP server to confirm a mail body may outlast the normal send timeout."""
    loop, released = asyncio.get_running_loop(), []
    receiver.replies["DATA"].append(lambda server: until_async(lambda: released))
    configure(channels, "retry", timeout_s=500)
    sending = asyncio.create_task(channels.send(MAIL))
    await until_async(lambda: receiver.received)
    clock = loop.time
    monkeypatch.setattr(loop, "time", lambda: clock() + 501)
    for _ in range(3):  # lets a timer that is now due cancel the task
        await asyncio.sleep(0)
    released.append(True)
    await sending
    assert len(receiver.received) == 1


async def hang(server):
    await asyncio.Future()


async def disconnect(server):
    server.transport.abort()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("fault", "timeout_s"), [(hang, 0.2), (disconnect, LIMIT_S)])
async def test_mail_without_a_final_reply_is_sent_at_most_three_times(
    tmp_path, receiver, channels, fault, timeout_s
):
    receiver.replies["DATA"] += [fault] * 9
    configure(channels, "smtp", data_timeout_s=timeout_s)
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS[:1], {"M": merchant("a@shop.example")}, wall_ms())
        async with dispatching(outbox, channels):
            await until_async(lambda: "pending" not in states(outbox))
        (message,) = messages(outbox)
    assert (message.state, message.attempts) == ("failed", 3)
    assert "may have arrived" in message.error


async def test_sender_restarts_do_not_raise_the_limit_of_three_unconfirmed_copies(
    tmp_path, receiver, channels
):
    """Each sender is stopped while it waits for the relay's reply to its copy."""
    receiver.replies["DATA"] += [hang] * 9
    for copies in (1, 2, 3, 4):
        with open_outbox(tmp_path, sender_of="c") as outbox:
            outbox.enqueue(Cursor(), EVENTS[:1], {"M": merchant("a@shop.example")}, wall_ms())
            async with dispatching(outbox, channels):
                await until_async(
                    lambda n=copies: len(receiver.received) == n or states(outbox) == ["failed"]
                )
    assert len(receiver.received) == 3
    with open_outbox(tmp_path, sender_of="c") as outbox:
        assert "may have arrived" in messages(outbox)[0].error
        receiver.replies["DATA"].clear()
        assert outbox.retry(wall_ms()) == 1
        async with dispatching(outbox, channels):
            await until_async(lambda: states(outbox) == ["delivered"])


@pytest.mark.soak(ci=True)
async def test_copies_that_the_relay_refused_do_not_count_as_unconfirmed(
    tmp_path, receiver, channels
):
    receiver.replies["DATA"] += ["451 4.3.0 Queue file write error"] * 4
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS[:1], {"M": merchant("a@shop.example")}, wall_ms())
        async with dispatching(outbox, channels):
            await until_async(lambda: "pending" not in states(outbox))
        assert states(outbox) == ["delivered"]


@pytest.mark.parametrize("status", [301, 400, 401, 404, 410, 413, 422, 429, 500])
async def test_webhook_fails_only_for_a_status_about_its_address_or_content(
    receiver, channels, status
):
    """Only HTTP 410, 413 and 422 fail a webhook permanently; other error statuses are retryable."""
    receiver.replies["POST"].append(Response(status_code=status, headers={"location": "/"}))
    error = await error_of(channels, HOOK)
    assert (f"HTTP {status}" in str(error), error.permanent) == (True, status in (410, 413, 422))
    assert not receiver.received


async def test_webhook_is_not_retried_before_its_retry_after(tmp_path, receiver, channels):
    receiver.replies["POST"].append(Response(status_code=429, headers={"retry-after": "900"}))
    with open_outbox(tmp_path, sender_of="c") as outbox:
        outbox.enqueue(Cursor(), EVENTS[:1], {"M": merchant(HOOK.contact.address)}, wall_ms())
        async with dispatching(outbox, channels):
            await until_async(lambda: messages(outbox)[0].attempts)
        (message,) = messages(outbox)
    assert message.due_ms - message.attempted_ms == 900_000


@settings(max_examples=100, derandomize=True, deadline=None, database=None)
@given(st.text() | st.text("0123456789.:-+ ,²DecGMT"), st.integers(-9999, 9999))
def test_any_reply_text_gives_a_bounded_delay_and_never_fails_a_temporary_error(text, seconds):
    """Any `Retry-After` text gives a capped delay, and SMTP 451 is never a permanent failure."""
    assert 0 <= parse_retry_after(text, 0) <= MAX_RETRY_AFTER_S
    for header in (str(seconds), formatdate(10_000 + seconds, usegmt=True)):
        assert parse_retry_after(header, 10_000) == min(max(seconds, 0), MAX_RETRY_AFTER_S)
    for after_data in (False, True):
        assert classify_smtp(451, text, after_data=after_data) is not Failure.REJECTED


@asynccontextmanager
async def proxying(receiver, tls, status=200):
    """Yield the address of a CONNECT proxy that tunnels only to the receiver."""

    async def pipe(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)

    async def tunnel(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 %d Status\r\n\r\n" % status)
            if status == 200:
                inner = await asyncio.open_connection("127.0.0.1", urlsplit(receiver.url).port)
                await asyncio.gather(pipe(reader, inner[1]), pipe(inner[0], writer))

    with closing(await asyncio.start_server(tunnel, "127.0.0.1", 0, ssl=tls)) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_webhook_is_delivered_through_a_proxy_that_ca_file_trusts(receiver, channels, scheme):
    async with proxying(receiver, receiver.tls if scheme == "https" else None) as address:
        channels.settings = replace(channels.settings, webhooks=Webhooks(f"{scheme}://{address}"))
        await channels.send(HOOK)
    assert len(receiver.received) == 1


@pytest.mark.parametrize(
    ("status", "expected"),
    [(None, Failure.CHANNEL_DOWN), (407, Failure.CHANNEL_DOWN), (502, Failure.TEMPORARY)],
)
async def test_proxy_error_names_the_proxy_without_its_password(
    tmp_path, receiver, channels, status, expected
):
    """A webhook's proxy error includes the proxy's address but not its password.

    Without a status, the proxy's certificate is from an unknown CA.
    """
    tls = receiver.tls if status else LocalReceiver(tmp_path).tls
    async with proxying(receiver, tls, status) as address:
        configure(channels, "webhooks", proxy=f"https://me:secret@{address}")
        error = await error_of(channels, HOOK)
    assert error.failure is expected
    assert (f"proxy {address}" in str(error), "secret" in str(error)) == (True, False)

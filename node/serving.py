"""What a node runs with either engine: gRPC servers, the liveness file and overload events."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

import grpc.aio

from coordinator.tls import Credentials
from node.api import control, messages
from node.api.access import Access
from node.api.forwarding import Relay
from node.api.health import Health, payment_health
from node.api.server import build_server, listen
from node.api.settlement import SettlementService
from node.api.shedding import COOLDOWN_S, AdmissionQueue
from node.engine import Engine, Payments
from node.metrics import Metrics
from node.settings import Peer, Settings
from node.stages import StageRecorder

ALIVE_S = 1.0
"""How often the liveness file `alive` is touched. Its age shows only that the event loop runs, so a
lost quorum causes no restarts.
"""


class ServedEngine(Engine, Protocol):
    """An engine with the queue in which the API server holds calls for it."""

    admission: AdmissionQueue[Any]


def make_servers(
    settings: Settings,
    engine: ServedEngine,
    metrics: Metrics,
    relay: Relay | None,
    tls: Credentials | None = None,
    access_checks: Sequence[Access | None] = (None, None),
    control_handlers: Sequence[grpc.GenericRpcHandler] = (),
    nodes: Sequence[Settings | Peer] = (),
    stages: StageRecorder | None = None,
    payments: Payments | None = None,
) -> tuple[grpc.aio.Server, ...]:
    """Bind the payment and operator gRPC servers to all addresses, without starting them.

    `nodes` is the list for `ListNodes`, if it can change. `payments` takes the payment calls in the
    engine's place. Raises `ListenError` for a busy address.
    """
    nodes = nodes or [settings, *settings.others]
    service = SettlementService(
        payments or engine, metrics, relay=relay, nodes=nodes, stages=stages
    )
    terminals = build_server(
        [service.handler()],
        services=[messages.SERVICE],
        health=payment_health(engine.status),
        message_bytes=settings.limits.message_bytes,
        access=access_checks[0],
        admission=engine.admission,
    )
    for address in settings.addresses_to_bind(settings.terminals):
        listen(terminals, address, tls.server(shops=True) if tls else None)
    operators = build_server(
        [control.build_handler(engine), *control_handlers],
        services=[control.SERVICE],
        health=Health({control.SERVICE: lambda: True}),
        message_bytes=settings.limits.message_bytes,
        access=access_checks[1],
    )
    for address in settings.addresses_to_bind(settings.peers):
        listen(operators, address, tls.server() if tls else None)
    return terminals, operators


async def touch_alive(settings: Settings) -> None:
    """Touch the liveness file. A failed or hung disk neither raises nor blocks the loop (T10)."""
    with contextlib.suppress(OSError):
        await asyncio.to_thread((Path(settings.folder) / "alive").touch)


async def report_overload(
    admission: AdmissionQueue[Any], record: Callable[[str, str], None]
) -> None:
    """Record an event when sustained load shedding starts, and when it ends."""
    loop = asyncio.get_running_loop()
    reported = False
    while True:
        await asyncio.sleep(COOLDOWN_S / 2)
        if admission.is_overloaded(loop.time()) != reported:
            reported = not reported
            change = "started" if reported else "ended"
            detail = f"load shedding {change}; {admission.shed:,} calls rejected since start"
            record("overload", detail)

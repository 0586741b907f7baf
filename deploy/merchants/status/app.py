"""Serves the status page from memory, so that visitors cause no load on the cluster."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, closing
from pathlib import Path
from typing import Final

import jinja2
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from coordinator.runtime.clocks import wall_ms
from deploy.japan_time import local
from deploy.merchants import wording
from deploy.merchants.status.monitor import Monitor
from deploy.merchants.status.report import build_report
from deploy.web import server
from deploy.web.background import serve_in_thread
from deploy.web.tls import reloading_context

_POLL_INTERVAL_S: Final = 1.0
_HEADERS: Final = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": "default-src 'self'; img-src data:; base-uri 'none'",
    "X-Content-Type-Options": "nosniff",
}
_TABS: Final = (("/", "Service status", "稼働状況"),)


def serving(
    monitor: Monitor,
    address: str = "127.0.0.1:0",
    certificate: Path | None = None,
    clock_ms: Callable[[], int] = wall_ms,
) -> AbstractContextManager[str]:
    """Serve the status page in threads, and yield its URL.

    Raises `CertificateError` or `ClusterError`.
    """
    app = _build_app(monitor, clock_ms)
    config = uvicorn.Config(app, ws="none", log_config=None, timeout_graceful_shutdown=5)
    config.load()
    if certificate:
        config.ssl = reloading_context(certificate)
    return serve_in_thread(config, address)


def _build_app(monitor: Monitor, clock_ms: Callable[[], int]) -> Starlette:
    """Build the ASGI application of the service status page."""
    environment = server.environment()
    environment.loader = jinja2.FileSystemLoader([Path(__file__).parent, server.HERE / "templates"])
    template = environment.get_template("status.html", globals={"wording": wording, "local": local})

    async def page(request: Request) -> Response:
        """Serve the status page as HTML."""
        report = build_report(monitor.snapshot, clock_ms())
        response = server.render(request, template, {"report": report, "tabs": _TABS, "here": "/"})
        response.headers.update(_HEADERS)
        return response

    async def document(request: Request) -> Response:
        """Serve the status report as JSON."""
        report = build_report(monitor.snapshot, clock_ms())
        headers = {**_HEADERS, "Access-Control-Allow-Origin": "*"}
        return JSONResponse(report.as_json(), headers=headers)

    static = StaticFiles(packages=[("deploy.merchants.status", "static"), ("deploy.web", "static")])
    routes = [Route("/", page), Route("/status.json", document), Mount("/static", static)]
    return Starlette(routes=routes, lifespan=lambda app: _polling(monitor))


@asynccontextmanager
async def _polling(monitor: Monitor) -> AsyncIterator[None]:
    """Poll the cluster in a background thread during the block."""
    stopped = threading.Event()

    def poll() -> None:
        """Poll the cluster at a fixed interval until stopped."""
        with closing(monitor):
            while not stopped.is_set():
                monitor.poll()
                stopped.wait(_POLL_INTERVAL_S)

    thread = threading.Thread(target=poll, name="status-poll", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        await asyncio.to_thread(thread.join)

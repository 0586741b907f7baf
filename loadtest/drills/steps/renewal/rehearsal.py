"""Runs the nights of a renewal on a drill's cluster, with the merchants' services beside it."""

import tempfile
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

import httpx
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.japan_time import local
from deploy.merchants import registry
from deploy.merchants.leader import LeaderConnection
from deploy.merchants.notices import sender
from deploy.merchants.notices.events import Kind
from deploy.merchants.notices.outbox import open_outbox
from deploy.merchants.registry import Registry
from deploy.merchants.status import app as status_page
from deploy.merchants.status.monitor import Monitor
from deploy.operations import cutover, service_windows
from deploy.operations.cutover import BACK
from deploy.sales import certificates
from deploy.sales import server as sales_site
from loadtest.drills.steps.base import StepContext
from loadtest.drills.steps.cutover import Cutover
from loadtest.drills.steps.renewal import expectations, probes
from loadtest.drills.steps.renewal.receiver import LocalReceiver, run_in_thread
from loadtest.runs.watch import DrillFailed, StepCheckFailed
from node.ledger.windows import Stop, Window

_WITHIN_MS: Final = 60_000
_POLL_INTERVAL_S: Final = 0.25
_PROBLEMS_SHOWN: Final = 5


class RenewalRehearsal:
    """Imports a registry, then checks what its merchants observe in each phase of a window.

    Everything that it starts stops with `stack`.
    """

    def __init__(self, context: StepContext, wanted: Registry, stack: ExitStack) -> None:
        self._context, self._cluster, self._stack = context, context.cluster, stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kessai-")))
        self._leader = stack.enter_context(closing(self._connect()))
        self._merchants = expectations.sample(wanted)
        self._import(wanted)
        self._receiver = LocalReceiver(self._folder)
        stack.enter_context(self._receiver.listening())
        stack.enter_context(run_in_thread(self._send_notices))
        self._terminals = probes.TerminalProbe(
            self._cluster,
            self._merchants,
            wanted.terminals_by_merchant(),
            context.load.business_date,
            self._folder,
        )
        _require("before the first window", self._terminals.check(()))
        self._pages = [self._start_status_page()]
        if self._cluster.topology.secured:
            self._pages.append(self._start_sales_site())
        else:
            context.log.note("sales site not rehearsed", "it needs TLS")
        self._await("before the first window", partial(self._check_pages, ()))

    def run_night(self, planned: Window, phase_ms: int, *, cut_over: bool) -> None:
        """Announce, start, extend and end one service window, checking the cluster at each.

        With `cut_over`, end it by rolling back.
        """
        window = self._announce(planned, phase_ms, cut_over)
        edges = sorted(set(window.edges_ms()))
        phases = zip(sorted(set(planned.edges_ms())), edges, edges[1:], strict=False)
        for planned_ms, start_ms, end_ms in phases:
            self._context.load.hold(max(0, start_ms - wall_ms()) / 1000 + _POLL_INTERVAL_S)
            stops = [each for each in window.stops if each.start_ms <= start_ms]
            label = f"{window.id} at {local(planned_ms, '%H:%M')}"
            self._check_phase(label, stops, end_ms)
        self._schedule(replace(window, end_ms=window.end_ms + expectations.HOUR_MS))
        kinds = [Kind.ANNOUNCED, Kind.STARTED, Kind.EXTENDED, Kind.ENDED]
        if cut_over:
            Cutover(cutover.Step.VERIFY)(self._context)
            self._check_phase(f"{window.id} on the new system", window.stops, window.end_ms)
            Cutover(BACK)(self._context)
            kinds.append(Kind.ROLLED_BACK)
        else:
            self._schedule(replace(window, end_ms=wall_ms()))
        self._check_phase(f"after {window.id}", (), wall_ms() + expectations.HOUR_MS)
        self._check_notices(window.id, kinds)

    def _announce(self, planned: Window, phase_ms: int, cut_over: bool) -> Window:
        """Schedule a shortened copy of a service window, and return it once announced."""
        if cut_over:
            Cutover(cutover.Step.DRY_RUN)(self._context)
        window = expectations.compress(planned, wall_ms() + phase_ms // 2, phase_ms)
        if cut_over and self._context.rehearsal:
            self._context.rehearsal.plan(window)
            Cutover(cutover.Step.ANNOUNCE)(self._context)
        else:
            self._schedule(window)
        if wall_ms() >= window.start_ms:
            raise DrillFailed(f"{window.id} started before it was announced: use a longer phase")
        return window

    def _check_phase(self, label: str, stops: Sequence[Stop], end_ms: int) -> None:
        """Check that terminals and web pages show exactly the services in `stops` as stopped."""
        problems = list(self._terminals.check(stops))
        if wall_ms() >= end_ms:
            raise DrillFailed(f"{label}: the phase ended during the checks: use a longer phase")
        _require(label, problems)
        self._await(label, partial(self._check_pages, stops), min(end_ms - wall_ms(), _WITHIN_MS))
        what = "; ".join(" ".join((*s.acts, *(each.name for each in s.services))) for s in stops)
        self._context.log.note(
            label, f"terminals and web pages confirm {what or 'nothing'} stopped"
        )

    def _check_pages(self, stops: Sequence[Stop]) -> list[str]:
        """Return the problems found on the status page and the sales site."""
        try:
            return [problem for check in self._pages for problem in check(stops)]
        except httpx.HTTPError as problem:
            return [f"{problem.request.url}: {problem}"]

    def _check_notices(self, window: str, kinds: list[Kind]) -> None:
        """Wait until every merchant contact has received the maintenance notices `kinds`."""
        received, label = self._receiver.received, f"notices of {window}"
        check = partial(expectations.missing_notices, received, self._merchants, window, kinds)
        self._await(label, check)
        contacts = sum(len(each.contacts) for each in self._merchants.values())
        self._context.log.note(
            label, f"{', '.join(kinds)}: received locally for {contacts} contacts"
        )

    def _await(
        self, label: str, check: Callable[[], Iterable[str]], within_ms: int = _WITHIN_MS
    ) -> None:
        """Poll `check` until it finds no problem. Raises `StepCheckFailed` on a timeout."""
        deadline_ms = wall_ms() + within_ms
        while (problems := list(check())) and wall_ms() < deadline_ms:
            self._context.load.hold(_POLL_INTERVAL_S)
        _require(label, problems)

    def _schedule(self, window: Window) -> None:
        """Make `window` the cluster's only scheduled service window."""
        self._leader.call(lambda control: service_windows.order(control, lambda *_: (window,)))

    def _connect(self) -> LeaderConnection:
        """Open a control connection that follows the cluster's leader."""
        return LeaderConnection(lambda: self._cluster.topology.control_endpoints)

    def _import(self, wanted: Registry) -> None:
        """Upload the merchant registry, with contacts only for the sampled merchants."""
        others = {name: replace(each, contacts=()) for name, each in wanted.merchants.items()}
        sampled = Registry(others | self._merchants, wanted.terminals)
        limit = self._cluster.topology.limits.message_bytes
        # Based on revision 0, so the ledger refuses it if there is a registry already.
        registry.upload(self._leader, registry.split(Registry(), sampled, 0, limit))
        counts = f"{len(wanted.merchants):,} merchants, {len(wanted.terminals):,} terminals"
        self._context.log.note("registry imported", counts)

    async def _send_notices(self) -> None:
        """Send the merchants' maintenance notices, delivering them to the local test receiver."""
        name = self._cluster.topology.cluster
        with (
            closing(self._connect()) as leader,
            open_outbox(self._folder, sender_of=name) as outbox,
        ):
            await sender.run(leader, outbox, self._receiver.channels(), lambda line: None)

    def _start_status_page(self) -> Callable[[Sequence[Stop]], Iterable[str]]:
        """Start the status page, and return the function that checks it."""
        monitor = Monitor(lambda: self._cluster.topology, self._folder, lambda line: None)
        url = self._stack.enter_context(status_page.serving(monitor))
        client = httpx.Client(base_url=url, trust_env=False, timeout=probes.TIMEOUT_S)
        return partial(probes.check_status_page, self._stack.enter_context(client))

    def _start_sales_site(self) -> Callable[[Sequence[Stop]], Iterable[str]]:
        """Start the merchants' sales website, and return a function that checks its pages."""
        merchant, key = next(iter(self._terminals.approved.items()))
        url = self._stack.enter_context(sales_site.serving(lambda: self._cluster.topology))
        tls = certificates.client_context(self._cluster.topology, merchant)
        client = httpx.Client(base_url=url, verify=tls, trust_env=False, timeout=probes.TIMEOUT_S)
        return partial(probes.check_sales_site, self._stack.enter_context(client), key)


def _require(label: str, problems: Iterable[str]) -> None:
    """Raise `StepCheckFailed` with `label` and the first few `problems`, if there are any."""
    if found := list(problems):
        raise StepCheckFailed(f"{label}: {'; '.join(found[:_PROBLEMS_SHOWN])}")

"""The lifecycle of a simulated host's process."""

from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.context import SimContext
from loadtest.verification.simulator.loop import VirtualLoop


class RestartableHost:
    """A simulated host whose process can be paused, killed and restarted.

    `incarnation` is the incarnation number and `loop` the current incarnation's event loop.
    """

    def __init__(self, name: str, site: str, sim: SimContext) -> None:
        self.name = name
        self.site = site
        self.loop: VirtualLoop | None = None
        self.incarnation = 0
        self.clock_error_ms = 0.0
        """The offset of its wall clock from true time."""
        self._sim = sim
        self._dead: list[VirtualLoop] = []  # prevents garbage collection during the run
        sim.network.attach(self)

    @property
    def up(self) -> bool:
        """Whether the process exists, even if paused."""
        return self.loop is not None

    def pause(self) -> None:
        """Suspend the process."""
        if self.loop is not None and not self.loop.paused:
            self.loop.pause()
            self._sim.emit(EventKind.PAUSE, self.name)

    def wake(self) -> None:
        """Resume the process."""
        if self.loop is not None and self.loop.paused:
            self._sim.emit(EventKind.WAKE, self.name)
            self.loop.wake()

    def _new_incarnation_loop(self, rate: float = 1.0) -> VirtualLoop:
        """Create a new event loop for each start of the host's simulated process.

        Its clock runs at `rate`.
        """
        self.incarnation += 1
        sim = self._sim
        rng = sim.rngs.of(f"loop {self.name}")
        self.loop = VirtualLoop(f"{self.name}.{self.incarnation}", sim.timeline, rng, rate=rate)
        return self.loop

    def crash(self, why: str = "killed") -> None:
        """Kill the process."""
        if self.loop is not None:
            self.loop.kill()
            self._dead.append(self.loop)
            self.loop = None
            self._sim.emit(EventKind.CRASH, self.name, why)

    def wall_ms(self) -> int:
        """Return the host's wall-clock time in Unix milliseconds."""
        return self._sim.wall_ms(self.clock_error_ms)

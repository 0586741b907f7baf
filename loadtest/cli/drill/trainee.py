"""The screen of an exercise, and the player of its model solution."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress

from rich.console import Console
from rich.text import Text

from coordinator.runtime.clocks import wall_ms
from coordinator.runtime.installation import doc_path
from deploy.bilingual import BilingualText, same
from deploy.cli.language import tr
from deploy.cli.options import TOPOLOGY_VARIABLE
from deploy.japan_time import format_jst
from deploy.local.started import CLUSTERS
from deploy.state import COMMAND, PROJECT
from loadtest.evidence.events import AnyEvent
from loadtest.reports.words import filled, word


class TraineeScreen:
    """Shows a trainee the page and what customers experience, even in a blind drill.

    With a `solution`, it also runs those commands in the trainee's place. `events` are the drill's,
    for a debrief after an interruption.
    """

    def __init__(self, console: Console, solution: Sequence[str] = ()) -> None:
        self._console = console
        self._solution = solution
        self._player: subprocess.Popen[bytes] | None = None
        self.events: Sequence[AnyEvent] = ()

    @property
    def is_busy(self) -> bool:
        """Whether the model solution has commands left."""
        return self._player is not None and self._player.poll() is None

    def page(self, alert: str, within_s: float, cluster: str, events: Sequence[AnyEvent]) -> None:
        """Show the alert and how to reach the cluster, and start any model solution."""
        self.events = events
        self._console.print()
        text = same(alert) if alert else filled("exercise_down", cluster)
        self._print_timed(filled("exercise_page", text), "bold red")
        briefing = filled(
            "exercise_briefing",
            f"export {TOPOLOGY_VARIABLE}={cluster}",
            f"{COMMAND} status",
            doc_path("operations/README.md"),
            CLUSTERS / cluster,
            within_s,
        )
        self._console.print(Text(f"\n{tr(*briefing)}\n"), soft_wrap=True)
        if self._solution:
            self._player = _play(self._solution, cluster)

    def show_customers(self, *, can_pay: bool, stopped_s: float) -> None:
        """Say whether customers can pay."""
        self._print_timed(
            word("exercise_paying") if can_pay else filled("exercise_waiting", stopped_s)
        )

    def release(self) -> None:
        """End any model solution, and say that the trainee's time is over."""
        if self._player is not None:
            with suppress(ProcessLookupError):  # the nodes that it started have their own groups
                os.killpg(self._player.pid, signal.SIGTERM)
            self._player.wait()
        self._console.print(Text(f"\n{tr(*word('exercise_over'))}"), soft_wrap=True)

    def _print_timed(self, text: BilingualText, style: str = "") -> None:
        line = f"{format_jst(wall_ms(), '%H:%M:%S JST')}  {tr(*text)}"
        self._console.print(Text(line, style), soft_wrap=True)


def _play(solution: Sequence[str], cluster: str) -> subprocess.Popen[bytes]:
    """Start a shell that shows and runs each command. One that fails does not end it."""
    kessai = shlex.join([sys.executable, str(PROJECT / "kessai.py")])
    script = [f'kessai() {{ {kessai} "$@"; }}']
    for command in solution:
        script += [f"printf '$ %s\\n' {shlex.quote(command)}", command]
    return subprocess.Popen(
        ["sh", "-c", "\n".join(script)],
        cwd=CLUSTERS / cluster,
        env=os.environ | {TOPOLOGY_VARIABLE: cluster},
        stdin=subprocess.DEVNULL,
        stdout=sys.__stderr__,  # standard output may be JSON
        start_new_session=True,
    )

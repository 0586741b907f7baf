"""Decides which workers take part in a run, before Locust hears of them.

Locust accepts every worker, and divides its users anew when one comes or goes. It has no hook for
a refusal, so this filters the messages that its master handles:

1. A new worker is acknowledged, and waits.
2. A local worker says that it is one, and is admitted.
3. A remote worker is admitted at its first heartbeat after that, so that it takes no local place.
4. Once the run is full, each heartbeat of a waiting worker is answered with a refusal.
"""

from collections.abc import Sized
from typing import Any

from loadtest.load.distributed import messages
from loadtest.load.plan import Workers


class Admission:
    """Filters the messages of Locust's master. `members` are the workers that have the plan."""

    def __init__(self, runner: Any, workers: Workers, members: Sized) -> None:
        self._runner = runner
        self._workers = workers
        self._members = members
        self._greetings: dict[str, Any] = {}
        self._pass_to_locust = runner.handle_message
        runner.handle_message = self._filter

    def _filter(self, worker: str, message: Any) -> None:
        # Locust's `-f -` fetches the locustfile without joining.
        if worker in self._runner.clients or message.type == "locustfile":
            self._pass_to_locust(worker, message)
        elif message.type == "client_ready":
            self._greetings[worker] = message
            self._runner.send_message("ack", client_id=worker)
        elif worker in self._greetings and message.type in ("heartbeat", messages.LOCAL):
            self._admit_or_refuse(worker, is_local=message.type == messages.LOCAL)

    def _admit_or_refuse(self, worker: str, *, is_local: bool) -> None:
        admitted = len(self._runner.clients)
        if max(admitted, len(self._members)) >= self._workers.count:  # members leave at the end
            reason = (
                "this worker is not needed: the test already has all its workers "
                f"(--remote-workers {self._workers.remote}), and goes on without it"
            )
            self._runner.send_message(messages.REFUSED, reason, worker)
        elif is_local or admitted >= self._workers.local:
            self._pass_to_locust(worker, self._greetings.pop(worker))
        else:
            self._runner.send_message("heartbeat", client_id=worker)

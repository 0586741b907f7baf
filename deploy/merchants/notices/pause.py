"""One backoff for a whole channel, while its relay or proxy fails. No I/O."""

from dataclasses import dataclass

from deploy.merchants.notices.replies import Failure
from deploy.merchants.notices.settings import Retry


@dataclass(slots=True)
class ChannelPause:
    """While `failures` is above 0, the channel makes one trial attempt per delay."""

    failures: int = 0
    until_ms: int = 0

    def start_attempt(self, retry: Retry, now_ms: int) -> None:
        """Restart the backoff timer when a delivery begins, if earlier deliveries have failed."""
        if self.failures:
            self._wait(retry, now_ms)

    def record(
        self, failure: Failure | None, failures_before: int, retry: Retry, now_ms: int
    ) -> None:
        """Pause or resume the channel after an attempt; `failure` is None if it succeeded.

        `failures_before` is `failures` when it started, so that concurrent attempts count once.
        """
        if failure is Failure.CHANNEL_DOWN:
            self.failures = max(self.failures, min(self.failures, failures_before) + 1)
            self._wait(retry, now_ms)
        elif failure is Failure.SENDER_REFUSED:
            # It may concern only some recipients, which must not delay the others for long.
            self.failures = 1
            self._wait(retry, now_ms)
        else:
            self.failures = self.until_ms = 0

    def _wait(self, retry: Retry, now_ms: int) -> None:
        """Set the time of the next allowed delivery attempt, using exponential backoff."""
        self.until_ms = now_ms + round(1000 * retry.delay_s(self.failures))

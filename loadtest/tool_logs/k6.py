"""Presents k6's CSV output, which has a row for each sample, as a table of requests."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from deploy.inputs.tables.records import CsvSource, Record, Source
from deploy.inputs.values import InputError
from loadtest.tool_logs.cells import mentions_refund, shorten_name

CONNECTING: Final = "waiting for a connection"
"""The outcome of a row for that wait, which k6 leaves out of a request's duration. A wait of less
than a millisecond gets no row."""

_START: Final = ["metric_name", "timestamp", "metric_value"]
_HTTP: Final = "http_req_duration"
_BLOCKED: Final = "http_req_blocked"
_METRICS: Final = frozenset({_HTTP, "grpc_req_duration", "payment_duration"})
_TAGS: Final = ("payment_id", "amount", "outcome", "type")
_HEADINGS: Final = ("timestamp", "duration_ms", "name")

_TAG_START: Final = re.compile(r"&(?=[^&=]+=)")
"""k6 does not escape a tag's value, so an ampersand alone does not end it."""


class K6Requests:
    """A `Source` with a row for each request, and a column for each tag that may be read.

    A row's time is when its request ended. Its `outcome` is that tag, or else the status.
    """

    def __init__(
        self, samples: CsvSource, header: Sequence[str], tags: Iterable[str], outcome_tag: str
    ) -> None:
        self._samples, self._header, self._outcome_tag = samples, header, outcome_tag
        self._tags = [tag for tag in dict.fromkeys((*_TAGS, *tags)) if tag not in _HEADINGS]
        self.separator = samples.separator
        self.description = f"k6's output in {samples.description}"

    @classmethod
    def find(
        cls, sources: Sequence[Source], tags: Iterable[str], outcome_tag: str
    ) -> K6Requests | None:
        """Return a file's requests if k6 has written it. `tags` are those that rules name."""
        for source in sources:
            first = next(source.head(), None)
            if isinstance(source, CsvSource) and first and first.cells[: len(_START)] == _START:
                return cls(source, first.cells, tags, outcome_tag)
        return None

    def head(self) -> Iterator[Record]:
        """Yield the header."""
        yield Record(1, [*_HEADINGS, *self._tags])

    def records(self, start: int) -> Iterator[Record]:
        """Yield the header and the requests. Raises `InputError` at a row that is not whole."""
        yield from self.head()
        width = len(self._header)

        def is_wanted(cells: Sequence[str]) -> bool:
            if len(cells) != width:
                return any(cells)
            return cells[0] in _METRICS or (cells[0] == _BLOCKED and cells[2][:2] != "0.")

        for record in self._samples.records(start, is_wanted):
            if len(record.cells) != width:
                raise InputError(
                    f"line {record.line}: has {len(record.cells)} cells instead of {width}; "
                    "if it is cut off, delete it"
                )
            yield Record(record.line, self._to_cells(record.cells))

    def _to_cells(self, sample: Sequence[str]) -> list[str]:
        metric, time, duration_ms, *_ = sample
        tags = dict(zip(self._header, sample, strict=True))
        for column in ("extra_tags", "metadata"):
            for pair in _TAG_START.split(tags.get(column, "")):
                name, _, value = pair.partition("=")
                tags[name] = value
        status = tags.get("status", "")
        # For gRPC, 0 is the status OK.
        tags.setdefault("outcome", "no response" if metric == _HTTP and status == "0" else status)
        if metric == _BLOCKED:
            tags[self._outcome_tag] = CONNECTING
        name = f"{tags.get('method', '')} {shorten_name(tags.get('name', ''))}".strip()
        if mentions_refund(sample) and not mentions_refund([name]):  # in a part that is not read
            name += " (refund)"
        return [time, duration_ms, name, *(tags.get(tag, "") for tag in self._tags)]

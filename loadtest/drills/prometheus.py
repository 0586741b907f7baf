"""A drill file's `prometheus` table, and a client for Prometheus's HTTP API."""

from __future__ import annotations

import http.client
import math
import os
from contextlib import closing
from typing import Annotated, Any, Final, TypeVar
from urllib.parse import urlencode, urlsplit

import msgspec

from loadtest.runs.watch import DrillFailed

TOKEN_VARIABLE: Final = "KESSAI_PROMETHEUS_TOKEN"
_TIMEOUT_S: Final = 5.0
_MAX_RESPONSE_BYTES: Final = 16 << 20

_T = TypeVar("_T")


class NoData(DrillFailed):
    """Prometheus gave no usable response, so the drill can neither pass nor fail on it."""


class AbortCondition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Aborts a drill when a value of the PromQL `query` is above `above` or below `below`."""

    query: Annotated[str, msgspec.Meta(min_length=1)]
    above: float | None = None
    below: float | None = None

    def describe_breach(self, value: float) -> str:
        """Describe how `value` is out of bounds, or return "" if it is within them."""
        if self.above is not None and value > self.above:
            return f"{self.query} is {value:g}, above {self.above:g}"
        if self.below is not None and value < self.below:
            return f"{self.query} is {value:g}, below {self.below:g}"
        return ""


class PrometheusSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `prometheus` table. A drill stops if an `abort` query has no data for `no_data_s`."""

    url: str
    abort: tuple[AbortCondition, ...] = ()
    no_data_s: Annotated[float, msgspec.Meta(gt=0)] = 15.0

    def check(self) -> None:
        """Raise `ValueError` if the URL or an abort condition is invalid."""
        url = urlsplit(self.url)
        if "@" in url.netloc:  # the evidence keeps the drill file
            raise ValueError(f"url: must not contain credentials; set {TOKEN_VARIABLE} instead")
        is_plain = self.url.isascii() and self.url.isprintable() and " " not in self.url
        is_server = url.scheme in ("http", "https") and url.hostname and url.port != 0
        if not is_plain or not is_server or url.query or url.fragment:
            raise ValueError('url: expected an address such as "http://127.0.0.1:9090"')
        for number, condition in enumerate(self.abort):
            above, below = condition.above, condition.below
            if above is None and below is None:
                raise ValueError(f"abort[{number}]: expected a bound, `above` or `below`")
            if above is not None and below is not None and below > above:
                raise ValueError(f"abort[{number}]: every value is above {above} or below {below}")


class Sample(msgspec.Struct, frozen=True):
    """One series of an instant query: its labels, and its time and value."""

    metric: dict[str, str]
    value: tuple[float, str]


class Alert(msgspec.Struct, frozen=True):
    """An active alert, whose `state` is "pending" or "firing"."""

    labels: dict[str, str]
    state: str


class AlertRule(msgspec.Struct, frozen=True, rename="camel"):
    """An alerting rule, with the result of its last evaluation."""

    name: str
    health: str
    last_evaluation: str = ""
    last_error: str = ""
    alerts: list[Alert] | None = None


class _RuleGroup(msgspec.Struct):
    rules: list[AlertRule]


class _RuleGroups(msgspec.Struct):
    groups: list[_RuleGroup]


class _QueryResult(msgspec.Struct, rename="camel"):
    result_type: str
    result: Any


class _Response(msgspec.Struct):
    status: str
    data: Any = None
    error: str = ""
    warnings: list[str] = []


class PrometheusClient:
    """Reads from one Prometheus server, without proxies or redirects. Methods raise `NoData`."""

    def __init__(self, url: str) -> None:
        self._url = url

    def query(self, expression: str) -> list[Sample]:
        """Evaluate a PromQL expression now. The result has at least one sample, and no NaN."""
        found = self._get("query", {"query": expression}, _QueryResult)
        if found.result_type not in ("scalar", "vector"):
            raise NoData(f"{expression} returns a {found.result_type}, not an instant vector")
        is_scalar = found.result_type == "scalar"
        series = [{"metric": {}, "value": found.result}] if is_scalar else found.result
        try:
            samples = msgspec.convert(series, list[Sample])
            has_nan = any(math.isnan(float(each.value[1])) for each in samples)
        except (msgspec.ValidationError, ValueError) as problem:
            raise NoData(f"{expression} does not return numbers: {problem}") from problem
        if not samples or has_nan:
            raise NoData(f"{expression} returns {'NaN' if has_nan else 'no data'}")
        return samples

    def fetch_rules(self, name: str) -> list[AlertRule]:
        """Return the alerting rules of this name. There is at least one, and all are healthy."""
        groups = self._get("rules", {"type": "alert"}, _RuleGroups).groups
        rules = [rule for group in groups for rule in group.rules if rule.name == name]
        if not rules:
            raise NoData(f"Prometheus at {self._url} has no alerting rule {name!r}")
        for rule in rules:
            if rule.health != "ok":
                raise NoData(f"the rule {name} has no result: {rule.last_error or 'not evaluated'}")
        return rules

    def _get(self, endpoint: str, parameters: dict[str, str], kind: type[_T]) -> _T:
        """Call an API endpoint, and decode the `data` of its response as `kind`."""
        status, body = self._send_request(f"/api/v1/{endpoint}?{urlencode(parameters)}")
        try:
            response = msgspec.json.decode(body, type=_Response)
            # A warning means a partial result, such as one without a remote store's series.
            if response.status != "success" or response.warnings:
                reason = response.error or "; ".join(response.warnings)
                raise NoData(f"Prometheus at {self._url} failed (HTTP {status}): {reason}")
            return msgspec.convert(response.data, kind)
        except (msgspec.MsgspecError, UnicodeError) as problem:
            raise NoData(f"{self._url} gave no Prometheus response (HTTP {status})") from problem

    def _send_request(self, path: str) -> tuple[int, bytes]:
        """Send a GET request below the server's URL, and return the status and the body."""
        url, token = urlsplit(self._url), os.environ.get(TOKEN_VARIABLE, "").strip()
        if not (token.isascii() and token.isprintable()):
            raise NoData(f"{TOKEN_VARIABLE} has characters that a bearer token cannot have")
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connect = (
            http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        )
        try:
            with closing(connect(url.netloc, timeout=_TIMEOUT_S)) as connection:
                connection.request("GET", url.path.rstrip("/") + path, headers=headers)
                response = connection.getresponse()
                return response.status, response.read(_MAX_RESPONSE_BYTES)
        except (OSError, UnicodeError, http.client.HTTPException) as problem:
            raise NoData(f"Prometheus at {self._url} is unreachable: {problem}") from problem

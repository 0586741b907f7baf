"""A drill file's `prometheus` table, and a client for Prometheus's HTTP API."""

import base64
import math
import os
import ssl
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Annotated, Any, Final
from urllib.parse import urlencode, urlsplit
lazy import http.client

import msgspec

from loadtest.runs.watch import DrillFailed

TOKEN_VARIABLE: Final = "KESSAI_PROMETHEUS_TOKEN"
USER_VARIABLE: Final = "KESSAI_PROMETHEUS_USER"
PASSWORD_VARIABLE: Final = "KESSAI_PROMETHEUS_PASSWORD"
CERTIFICATE_VARIABLE: Final = "KESSAI_PROMETHEUS_CERT_FILE"
KEY_VARIABLE: Final = "KESSAI_PROMETHEUS_KEY_FILE"
_SET_CREDENTIALS: Final = f"set {USER_VARIABLE} and {PASSWORD_VARIABLE}, or {TOKEN_VARIABLE}"
_HINT: Final = "PromQL info:"  # Prometheus 2 puts these among the warnings
_TIMEOUT_S: Final = 5.0
_MAX_RESPONSE_BYTES: Final = 16 << 20


class NoData(DrillFailed):
    """Prometheus gave no usable response, so the drill can neither pass nor fail on it."""


class AbortCondition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A query, and the bounds outside which it aborts a drill."""

    query: Annotated[str, msgspec.Meta(min_length=1)]
    """A PromQL instant query."""
    above: float | None = None
    """The drill is aborted if any series is strictly above this value."""
    below: float | None = None
    """The drill is aborted if any series is strictly below this value."""

    def describe_breach(self, value: float) -> str:
        """Describe how `value` is out of bounds, or return "" if it is within them."""
        if self.above is not None and value > self.above:
            return f"{self.query} is {value:g}, above {self.above:g}"
        if self.below is not None and value < self.below:
            return f"{self.query} is {value:g}, below {self.below:g}"
        return ""


class PrometheusSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `prometheus` table of a drill file."""

    url: str
    """The server, with its path prefix if any. Proxies and redirects are not used."""
    abort: tuple[AbortCondition, ...] = ()
    """Queries that can abort the drill. They are evaluated every second."""
    no_data_s: Annotated[float, msgspec.Meta(gt=0)] = 15.0
    """How long an abort query may have no data. It must have data at the start and at the end."""
    plot: tuple[Annotated[str, msgspec.Meta(min_length=1)], ...] = ()
    """With `--system`: queries that the report draws under its timeline. It draws those of `abort`
    too. Each plot shows the query's four highest series, with the times of Prometheus's clock."""

    def check(self) -> None:
        """Raise `ValueError` if the URL or an abort condition is invalid."""
        url = urlsplit(self.url)
        if "@" in url.netloc:  # the evidence keeps the drill file
            raise ValueError(f"url: must not contain credentials; {_SET_CREDENTIALS}")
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


class Series(msgspec.Struct, frozen=True):
    """One series of a range query: its labels, and its times and values."""

    metric: dict[str, str]
    values: list[tuple[float, str]]


class _Matrix(msgspec.Struct):
    result: list[Series]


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
        """Evaluate a PromQL expression now, and return at least one sample.

        Series that are NaN are left out: the quantile of an idle node must not hide the others.
        """
        found = self._get("query", {"query": expression}, _QueryResult)
        if found.result_type not in ("scalar", "vector"):
            raise NoData(f"{expression} returns a {found.result_type}, not an instant vector")
        is_scalar = found.result_type == "scalar"
        series = [{"metric": {}, "value": found.result}] if is_scalar else found.result
        try:
            samples = msgspec.convert(series, list[Sample])
            numbers = [each for each in samples if not math.isnan(float(each.value[1]))]
        except (msgspec.ValidationError, ValueError) as problem:
            raise NoData(f"{expression} does not return numbers: {problem}") from problem
        if not numbers:
            raise NoData(f"{expression} returns {'NaN' if samples else 'no data'}")
        return numbers

    def query_range(self, expression: str, since_s: int, until_s: int, step_s: int) -> list[Series]:
        """Evaluate a PromQL expression at each step between two Unix times."""
        times = {"start": str(since_s), "end": str(until_s), "step": str(step_s)}
        return self._get("query_range", {"query": expression, **times}, _Matrix).result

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

    def _get[T](self, endpoint: str, parameters: dict[str, str], kind: type[T]) -> T:
        """Call an API endpoint, and decode the `data` of its response as `kind`."""
        status, body = self._send_request(f"/api/v1/{endpoint}?{urlencode(parameters)}")
        if status == http.HTTPStatus.UNAUTHORIZED:
            raise NoData(f"{self._url} refused the credentials (HTTP 401): {_SET_CREDENTIALS}")
        try:
            response = msgspec.json.decode(body, type=_Response)
            # A warning means a partial result, such as one without a remote store's series.
            warnings = [each for each in response.warnings if not each.startswith(_HINT)]
            if response.status != "success" or warnings:
                reason = response.error or "; ".join(warnings)
                raise NoData(f"Prometheus at {self._url} failed (HTTP {status}): {reason}")
            return msgspec.convert(response.data, kind)
        except (msgspec.MsgspecError, UnicodeError) as problem:
            raise NoData(f"{self._url} gave no Prometheus response (HTTP {status})") from problem

    def _send_request(self, path: str) -> tuple[int, bytes]:
        """Send a GET request below the server's URL, and return the status and the body."""
        url, headers = urlsplit(self._url), _authorisation_headers()
        connect: Callable[..., http.client.HTTPConnection] = http.client.HTTPConnection
        if url.scheme == "https":
            connect = partial(http.client.HTTPSConnection, context=_tls_context())
        try:
            with closing(connect(url.netloc, timeout=_TIMEOUT_S)) as connection:
                connection.request("GET", url.path.rstrip("/") + path, headers=headers)
                response = connection.getresponse()
                return response.status, response.read(_MAX_RESPONSE_BYTES)
        except (OSError, UnicodeError, http.client.HTTPException) as problem:
            raise NoData(f"Prometheus at {self._url} is unreachable: {problem}") from problem


def _authorisation_headers() -> dict[str, str]:
    """Build the header for the credentials in the environment, if any. Raises `NoData`."""
    token = os.environ.get(TOKEN_VARIABLE, "").strip()
    user, password = os.environ.get(USER_VARIABLE, ""), os.environ.get(PASSWORD_VARIABLE, "")
    if not user and not password:
        if not (token.isascii() and token.isprintable()):
            raise NoData(f"{TOKEN_VARIABLE} has characters that a bearer token cannot have")
        return {"Authorization": f"Bearer {token}"} if token else {}
    if token or not user or not password:
        raise NoData(f"{_SET_CREDENTIALS}, but not both kinds")
    if ":" in user:
        raise NoData(f"{USER_VARIABLE} must not contain a colon")
    encoded = base64.b64encode(os.fsencode(f"{user}:{password}")).decode()
    return {"Authorization": f"Basic {encoded}"}


def _tls_context() -> ssl.SSLContext:
    """Build a TLS context with the environment's client certificate, if any. Raises `NoData`."""
    context = ssl.create_default_context()
    certificate, key = os.environ.get(CERTIFICATE_VARIABLE, ""), os.environ.get(KEY_VARIABLE)
    if certificate or key:
        try:  # an empty password, so that an encrypted key fails instead of prompting
            context.load_cert_chain(certificate, key or None, password="")
        except OSError as problem:
            raise NoData(
                f"{CERTIFICATE_VARIABLE} and {KEY_VARIABLE} must name a certificate and its "
                f"unencrypted key, in PEM: {problem}"
            ) from problem
    return context

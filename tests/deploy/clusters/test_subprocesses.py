"""What `run_or_raise` returns, raises and masks."""

import pytest

from deploy.clusters import ClusterError
from deploy.clusters.subprocesses import run_or_raise

FAIL_WITH_INPUT = ("sh", "-c", "cat >&2; exit 3")
URL = "https://ci:hunter2@127.0.0.1/simple?token=abc"
MASKED_URL = "https://***@127.0.0.1/***"
HARMLESS = "/dev/stdin:3:1-5: no /var/lib/a1.db\nhttp://127.0.0.1:2380 refused kessai-node@a1"


@pytest.mark.parametrize(
    ("stderr", "reason"),
    [(f"401 from {URL}\n", f"401 from {MASKED_URL}"), (HARMLESS, HARMLESS), ("\n", "status 3")],
    ids=["credentials", "harmless", "silent"],
)
def test_error_gives_the_reason_without_credentials(stderr, reason):
    with pytest.raises(ClusterError) as raised:
        run_or_raise(FAIL_WITH_INPUT, "cannot build", input=stderr)
    assert str(raised.value) == f"cannot build: {reason}"


def test_callers_own_exception_is_built_from_masked_text():
    with pytest.raises(LookupError) as raised:
        run_or_raise(FAIL_WITH_INPUT, LookupError, input=URL)
    assert raised.value.args == (MASKED_URL,)


def test_output_of_a_success_is_unchanged_despite_a_warning():
    command = ("sh", "-c", "echo warning >&2; cat")
    assert run_or_raise(command, "cannot build", input=f" {URL}\n") == f" {URL}\n"

"""A release's run stays truthful after crashes, interruptions and changes to the project."""

import os
import signal
import subprocess
import sys

import pytest

from tests import soak
from tests.soak import PROJECT
from tests.soak_results import read_results
from tests.soak_shards import CI_SHARD, SHARDS
from tests.test_soak import PASSING, write_tests  # noqa: F401
from tests.waiting import until

pytestmark = pytest.mark.soak(ci=True)

# Gives the tiny project's tests a folder outside the repository, to remember earlier attempts.
HEAD = """import os, pathlib, signal, time
pytestmark = pytest.mark.soak
OUTSIDE = pathlib.Path(os.environ["OUTSIDE"])
def is_first_attempt():
    is_first = not (OUTSIDE / "tried").exists()
    (OUTSIDE / "tried").touch()
    return is_first
"""


class Release:
    """A tiny project, and the results of its release's run."""

    def __init__(self, root, outside, write, monkeypatch, capsys):
        self.root, self.outside, self.file = root, outside, outside / "results.jsonl"
        self.arguments = [f"--release={self.file}", "--shard=14"]
        self.output = ""
        self._write, self._monkeypatch, self._capsys = write, monkeypatch, capsys

    def git(self, *words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", "-C", self.root, *identity, *words], check=True)

    def commit(self, **sources):
        for name, source in sources.items():
            self._write(f"new/test_{name}.py", HEAD + source)
        self.git("add", ".")
        self.git("commit", "-qm", "Change")

    def run(self, *arguments):
        self._monkeypatch.setattr(sys, "argv", ["soak", *self.arguments, *arguments])
        try:
            status = soak.main()
        except SystemExit as refusal:
            status = refusal.code
        self.output = "".join(self._capsys.readouterr())
        return status

    def results(self):
        return [(r.test.partition("::test_")[2], r.has_passed) for r in read_results(self.file)]


def set_workers(monkeypatch, count):
    for number, shard in SHARDS.items():
        monkeypatch.setitem(SHARDS, number, shard._replace(workers=count))


@pytest.fixture
def release(write_tests, tmp_path, tmp_path_factory, monkeypatch, capsys):  # noqa: F811
    made = Release(tmp_path, tmp_path_factory.mktemp("outside"), write_tests, monkeypatch, capsys)
    made.git("init", "-q")
    (tmp_path / ".gitignore").write_text("__pycache__\n")
    monkeypatch.setenv("OUTSIDE", str(made.outside))
    set_workers(monkeypatch, 0)
    return made


def test_resumed_run_repeats_a_failed_test_only_after_a_change(release):
    source = "def test_good(): pass\n@pytest.mark.alone\ndef test_bad(): {}\n"
    release.commit(a=source.format("assert False"))
    assert (release.run(), release.run()) == (1, 1)
    assert "1 passed, 1 failed, 0 never ran" in release.output
    release.commit(a=source.format("pass"))
    assert release.run() == 0
    assert release.results() == [("good", True), ("bad", False), ("bad", True)]
    assert release.run("--again", "tests/new") == 0
    assert release.results()[3:] == [("good", None), ("good", True)]


def test_matrix_keeps_its_sample_across_commits(release):
    source = (
        "@pytest.mark.matrix(sample=2)\n@pytest.mark.parametrize('n', range(50))\n"
        "def test_large(n): pass\n"
        "@pytest.mark.parametrize('n', range(3))\ndef test_small(n): pass\n"
    )
    for text in (source, f"{source}# changed\n"):
        release.commit(a=text)
        assert release.run() == 0
        assert [name[:5] for name, _ in release.results()] == ["large"] * 2 + ["small"] * 3


def test_skipped_test_and_failed_teardown_do_not_pass(release):
    release.commit(
        a="@pytest.fixture\ndef leaky():\n    yield\n    raise OSError\n"
        "def test_unclean(leaky): pass\n"
        "def test_skipped(): pytest.skip()\n"
    )
    assert release.run() == 1
    assert "0 passed, 1 failed, 1 never ran" in release.output


def test_uncommitted_change_is_refused(release):
    assert release.run() == 2
    assert "pytest.ini" in release.output


def test_run_goes_past_a_test_that_crashes_its_worker(release, monkeypatch):
    set_workers(monkeypatch, 1)
    release.commit(a="def test_crash(): os._exit(1)\n", b="def test_later(): pass\n")
    assert (release.run(), release.run()) == (1, 1)
    assert ("later", True) in release.results(), release.output


def test_crashed_test_does_not_pass_by_a_retry_at_the_same_commit(release, monkeypatch):
    set_workers(monkeypatch, 2)
    # With more than two tests pending, a worker is not yet given its next file.
    others = "@pytest.mark.parametrize('n', range(3))\ndef test_other(n): pass\n"
    crash_once = "def test_crash():\n    if is_first_attempt(): os._exit(1)\n"
    wait_for_crash = (
        "def test_wait():\n"
        "    deadline = time.monotonic() + 30\n"
        "    while not (OUTSIDE / 'results.jsonl').exists() and time.monotonic() < deadline:\n"
        "        time.sleep(0.01)\n"
    )
    release.commit(a=crash_once + others, b=wait_for_crash + others, c=others)
    assert release.run() == 1, release.output


def test_failure_is_kept_if_its_teardown_is_interrupted(release):
    release.commit(
        a="@pytest.fixture\ndef cluster():\n"
        "    is_first = is_first_attempt()\n"
        "    yield is_first\n"
        "    if is_first: raise KeyboardInterrupt\n"
        "def test_flaky(cluster): assert not cluster\n"
    )
    assert release.run() == 1
    assert "test_flaky failed in call" in release.output
    assert release.run() == 1, release.output


def test_file_edited_during_the_run_does_not_pass_for_the_commit(release):
    # The first test stands for a developer who edits the checkout during a run of hours.
    release.commit(
        a="def test_edit():\n"
        "    other = pathlib.Path(__file__).with_name('test_b.py')\n"
        "    other.write_text(other.read_text().replace('assert False', 'pass'))\n",
        b="@pytest.mark.alone\ndef test_broken(): assert False\n",
    )
    release.run()
    assert ("broken", True) not in release.results(), release.output


def test_skipped_module_counts_as_never_run(release):
    release.commit(
        a="def test_good(): pass\n",
        b="pytest.importorskip('missing_module')\ndef test_hidden(): assert False\n",
    )
    assert release.run() != 0, release.output


def test_pytest_options_in_the_environment_do_not_hide_a_test(release, monkeypatch):
    release.commit(a="def test_good(): pass\n", b="def test_broken(): assert False\n")
    monkeypatch.setenv("PYTEST_ADDOPTS", "--ignore=tests/new/test_b.py")
    assert release.run() != 0, release.output


def test_failed_case_stays_in_the_sample_when_its_matrix_grows(release):
    source = (
        "@pytest.mark.matrix(sample=1)\n@pytest.mark.parametrize('n', range({}))\n"
        "def test_large(n): assert n != 0\n"
    )
    release.commit(a=source.format(1))
    assert release.run() == 1
    release.commit(a=source.format(2000))
    assert release.run() == 1, release.output


def test_test_named_by_again_stays_due_after_an_interruption(release):
    release.commit(a="def test_changed(): pass\n")
    assert release.run() == 0
    release.commit(
        a="def test_changed():\n"
        "    if is_first_attempt(): raise KeyboardInterrupt\n"
        "    assert False\n"
    )
    assert release.run("--again", "tests/new") == 1
    assert release.run() == 1, release.output


def test_run_resumes_after_a_full_disk_cut_its_last_result(release):
    release.commit(a="def test_one(): pass\ndef test_two(): pass\n")
    assert release.run() == 0
    release.file.write_bytes(release.file.read_bytes()[:-20])
    assert release.run() == 0, release.output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_interrupted_run_lets_fixtures_clean_up_and_prints_its_summary(release, number):
    release.commit(
        a="@pytest.fixture\ndef containers():\n"
        "    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as tests/conftest.py\n"
        "    yield\n"
        "    (OUTSIDE / 'cleaned').touch()\n"
        "def test_long(containers): (OUTSIDE / 'started').touch(); time.sleep(30)\n"
    )
    start = (
        "import pathlib, sys; from tests import soak; soak._workers_of = lambda _: ('-n0',);"
        f" soak.PROJECT = pathlib.Path({str(release.root)!r}); sys.exit(soak.main())"
    )
    launcher = [sys.executable, "-m", "deploy.local.supervisor", sys.executable, "-c", start]
    with subprocess.Popen(
        [*launcher, *release.arguments], cwd=PROJECT, stdout=subprocess.PIPE, text=True
    ) as run:
        until(lambda: (release.outside / "started").exists() or run.poll() is not None)
        assert run.poll() is None
        os.kill(run.pid, number)
        output = run.communicate()[0]
    ending = {"cleaned": (release.outside / "cleaned").exists(), "summary": "never ran" in output}
    assert ending == {"cleaned": True, "summary": True}


def test_ci_fails_if_its_jobs_select_no_soak_test(release):
    release.commit(a="def test_outside_ci(): pass\n")
    (real,) = soak.shard_jobs([CI_SHARD])
    seeded_simulations = PASSING._replace(runs=30)
    job = real._replace(beside=(seeded_simulations,))
    assert soak.run_jobs([job], stop_at_failure=False) == 1

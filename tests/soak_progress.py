"""A pytest plugin for long runs: it prints each failure at once, and each file's time."""

from collections import Counter

import pytest


class Progress:
    """Prints whole lines in place of pytest's dots, so that a log can be followed."""

    def __init__(self, terminal: pytest.TerminalReporter) -> None:
        self._terminal = terminal
        self._tests: Counter[str] = Counter()
        self._finished: Counter[str] = Counter()
        self._seconds: Counter[str] = Counter()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._tests = Counter(_file_of(each.nodeid) for each in session.items)

    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._tests = Counter(map(_file_of, ids))

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self):
        category, _, word = yield
        return category, "", word

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._print_failure(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._print_failure(report)
        file = _file_of(report.nodeid)
        self._seconds[file] += report.duration
        if report.when == "teardown":
            self._finished[file] += 1
            if self._finished[file] == self._tests[file]:
                count = f"{self._finished.total()}/{self._tests.total()}"
                self._print(f"{count:>9} {self._seconds[file]:5.0f} s  {file}")

    def _print_failure(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if report.failed:
            self._print(f"--- {report.nodeid} failed in {report.when}\n{report.longreprtext}")
            for title, output in report.sections:
                self._print(f"--- {title}\n{output}")

    def _print(self, text: str) -> None:
        self._terminal.write(f"{text}\n", flush=True)


def _file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


def pytest_sessionstart(session: pytest.Session) -> None:
    plugins = session.config.pluginmanager
    if not hasattr(session.config, "workerinput"):  # workers send their reports to this process
        plugins.register(Progress(plugins.get_plugin("terminalreporter")))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(config: pytest.Config):
    """Keep pytest from printing the tracebacks again. `--tb=no` would not even record them."""
    config.option.tbstyle = "no"
    return (yield)

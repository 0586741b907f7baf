"""Refuses the parts of a scenario that would silently go wrong with several processes.

Each process has a runner of its own, which is neither a master nor a worker. The source is read
because most of this code would run only after the load, or never. Code that cannot decide the
result gets only a warning.
"""

import ast
import re
import tokenize
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Final

from loadtest.load.scenario.effects import Effects, last_name, walk_without_output
from loadtest.load.scenario.failures import Failures, ScenarioError, is_users_file

NO_MASTER: Final = (
    "with several processes, each runs the scenario alone, and there is no master; "
    "divide the work by runner.worker_index and runner.worker_count"
)
_PARTIAL_STATISTICS: Final = (
    "with several processes, Locust's statistics hold only one process's requests; "
    "use kessai load's thresholds, or one process"
)
# In a checkout, Kessai is not among the installed libraries.
_OWN_FOLDERS: Final = tuple(
    f"{Path(__file__).parents[3] / name}/"
    for name in ("coordinator", "deploy", "loadtest", "node", "proto")
)
_DISTRIBUTED_RUNNERS: Final = frozenset({"MasterRunner", "WorkerRunner"})
_STATISTICS: Final = re.compile(
    r"(env|environment|runner)\W*\.stats$|runner\.errors$|(?<!self)\.stats\.total$"
)


def read_users_modules(modules: Iterable[ModuleType]) -> dict[str, str]:
    """Return the source of each module that the user wrote, by its path."""
    sources = {}
    for module in modules:
        path = getattr(module, "__file__", None) or ""
        if path.endswith(".py") and is_users_file(path) and not path.startswith(_OWN_FOLDERS):
            with tokenize.open(path) as file:
                sources[path] = file.read()
    return sources


class MasterCheck:
    """Finds code that needs a master, or the statistics of all processes.

    Its methods raise `ScenarioError` if that code can decide the result, and otherwise `warn`.
    """

    def __init__(self, failures: Failures, processes: int, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._failures = failures
        self._processes = processes
        self._effects: Effects | None = None
        self._listeners: list[tuple[object, str]] = []

    def check_sources(self, sources: Mapping[str, str]) -> None:
        """Check all the user's files, by their paths, and the listeners that they have added."""
        trees = {path: ast.parse(source) for path, source in sources.items()}
        self._effects = effects = Effects(trees)
        for path, tree in trees.items():
            for node in ast.walk(tree):
                for branch, skipped in _find_skipped_code(node):
                    reason = f"the code for a master or a worker cannot run: {NO_MASTER}"
                    self._judge(skipped, f"{path}:{branch.lineno}: {reason}")
            if self._processes > 1:
                used = set(walk_without_output(tree))
                for read in _find_statistics(tree):
                    code = effects.scope_of(read) if read in used else ast.Pass()
                    self._judge([code], f"{path}:{read.lineno}: {_PARTIAL_STATISTICS}")
        self._check_listeners()

    def check_listener(self, listener: object, reason: str) -> None:
        """Check a listener that needs a master, as soon as the sources are known."""
        self._listeners.append((listener, f"{self._failures.locate()}: {reason}: {NO_MASTER}"))
        self._check_listeners()

    def _check_listeners(self) -> None:
        while self._effects and self._listeners:
            listener, message = self._listeners.pop(0)
            definitions = self._effects.find_definitions(listener)
            if not definitions:  # it may do anything
                raise ScenarioError(message)
            self._judge(definitions, message)

    def _judge(self, code: Sequence[ast.AST], message: str) -> None:
        assert self._effects
        if self._effects.can_decide(code):
            raise ScenarioError(message)
        if not all(isinstance(node, ast.Return) for node in code):
            self._warn(message)


def _find_statistics(tree: ast.AST) -> Iterator[ast.Attribute]:
    """Yield each expression that reads Locust's statistics."""
    attributes = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute)]
    # Resetting the statistics reads none of them, so it is right in every process.
    only_reset = {node.value for node in attributes if node.attr in ("reset_all", "clear_all")}
    for node in attributes:
        if node not in only_reset and _STATISTICS.search(ast.unparse(node)):
            yield node


def _find_skipped_code(parent: ast.AST) -> Iterator[tuple[ast.If, list[ast.stmt]]]:
    """Yield each `if` of a node that asks for the runner's role, and the code that it skips."""
    for field in ("body", "orelse", "finalbody"):
        block = getattr(parent, field, None)
        if not isinstance(block, list):  # the body of a lambda is an expression
            continue
        for index, statement in enumerate(block):
            if not isinstance(statement, ast.If):
                continue
            outcome = _evaluate(statement.test)
            if outcome is None:
                continue
            taken = statement.body if outcome else statement.orelse
            yield statement, statement.orelse if outcome else statement.body
            if taken and isinstance(taken[-1], ast.Return):
                yield statement, block[index + 1 :]


def _evaluate(condition: ast.expr) -> bool | None:
    """Return a condition's value without a master or a worker, or None if that does not decide."""
    match condition:
        case ast.Call(func=ast.Name(id="isinstance"), args=[_, classes]):
            listed = classes.elts if isinstance(classes, ast.Tuple) else [classes]
            return False if _DISTRIBUTED_RUNNERS.issuperset(map(last_name, listed)) else None
        case ast.Attribute(value=options, attr="master" | "worker"):
            return False if last_name(options) == "parsed_options" else None
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            outcome = _evaluate(operand)
            return None if outcome is None else not outcome
        case ast.BoolOp(op=operator, values=operands):
            decisive = isinstance(operator, ast.Or)
            outcomes = set(map(_evaluate, operands))
            if decisive in outcomes:
                return decisive
            return None if None in outcomes else not decisive
    return None

"""Refuses the parts of a scenario that would silently go wrong with several processes.

Each process has a runner of its own, which is neither a master nor a worker. The source is read
because most of this code would run only after the load, or never.
"""

from __future__ import annotations

import ast
import re
import tokenize
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import Final

from loadtest.load.scenario_failures import ScenarioError, is_users_file

NO_MASTER: Final = (
    "with several processes, each runs the scenario alone, and there is no master; "
    "divide the work by runner.worker_index and runner.worker_count"
)
_PARTIAL_STATISTICS: Final = (
    "with several processes, Locust's statistics hold only one process's requests; "
    "use kessai load's thresholds, or one process"
)
_DISTRIBUTED_RUNNERS: Final = frozenset({"MasterRunner", "WorkerRunner"})
_OUTPUT_FUNCTIONS: Final = frozenset({"print", "debug", "info", "warning"})
_STATISTICS: Final = re.compile(
    r"(env|environment|runner)\W*\.stats$|runner\.errors$|(?<!self)\.stats\.total$"
)


def read_users_modules(modules: Iterable[ModuleType]) -> dict[str, str]:
    """Return the source of each module that the user wrote, by its path."""
    sources = {}
    for module in modules:
        path = getattr(module, "__file__", None) or ""
        if path.endswith(".py") and is_users_file(path):
            with tokenize.open(path) as file:
                sources[path] = file.read()
    return sources


def check_source(path: str, source: str, processes: int) -> None:
    """Raise `ScenarioError` for code that needs a master, or the statistics of all processes."""
    nodes = list(ast.walk(ast.parse(source)))
    attributes = [node for node in nodes if isinstance(node, ast.Attribute)]
    # Resetting the statistics reads none of them, so it is right in every process.
    only_reset = {node.value for node in attributes if node.attr in ("reset_all", "clear_all")}
    for node in nodes:
        for branch, skipped in _find_skipped_code(node):
            # Such code often holds the pass criteria. If it only prints, nothing is lost.
            if not all(map(_is_dispensable, skipped)):
                reason = f"the code for a master or a worker cannot run: {NO_MASTER}"
                raise ScenarioError(f"{path}:{branch.lineno}: {reason}")
    for node in attributes:
        if processes > 1 and node not in only_reset and _STATISTICS.search(ast.unparse(node)):
            raise ScenarioError(f"{path}:{node.lineno}: {_PARTIAL_STATISTICS}")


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
            return False if _DISTRIBUTED_RUNNERS.issuperset(map(_last_name, listed)) else None
        case ast.Attribute(value=options, attr="master" | "worker"):
            return False if _last_name(options) == "parsed_options" else None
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


def _is_dispensable(statement: ast.stmt) -> bool:
    """Whether a statement only prints, logs or skips the rest."""
    match statement:
        case ast.Pass() | ast.Return(value=None):
            return True
        case ast.Expr(value=ast.Call(func=function)):
            return _last_name(function) in _OUTPUT_FUNCTIONS
        case ast.If(body=body, orelse=orelse):
            return all(map(_is_dispensable, body + orelse))
    return False


def _last_name(expression: ast.expr) -> str:
    """Return `c` for `a.b.c`."""
    return ast.unparse(expression).rpartition(".")[2]

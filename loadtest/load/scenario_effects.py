"""Tells from a scenario's source whether a piece of it can decide the result of the run.

It can if it asserts, raises, sets the exit code, ends the run or sends. It also can through a
function that it uses, or through a value that it leaves for such code. Names are matched by their
spelling alone, so a doubt counts as yes.
"""

from __future__ import annotations

import ast
import builtins
import inspect
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

_DECISIVE_NAMES: Final = frozenset(
    {"process_exit_code", "exit", "_exit", "quit", "stop", "kill", "fire", "measure", "log_error"}
    | {"raise_for_status", "check_call", "pay", "send", "send_message"}
    | {"tasks", "weight", "fixed_count", "merchant", "user_classes"}
)
_OUTPUT_FUNCTIONS: Final = frozenset({"print", "debug", "info", "warning", "error"})
_MUTATORS: Final = frozenset(
    {"append", "appendleft", "extend", "insert", "add", "update", "setdefault", "set"}
    | {"put", "put_nowait", "pop", "remove", "discard", "clear", "release"}
)
_RUN_OBJECTS: Final = frozenset({"env", "environment", "runner", "stats"})
_NAMED: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


class Effects:
    """An index of the user's files. A scope is a function, or a statement outside any."""

    def __init__(self, trees: Mapping[str, ast.Module]) -> None:
        self._trees = trees
        self._scopes: dict[ast.AST, ast.AST] = {}
        self._definitions: dict[str, list[ast.AST]] = defaultdict(list)
        self._readers: dict[str, set[ast.AST]] = defaultdict(set)
        self._globals: set[str] = set()
        self._aliases: dict[str, str] = {}
        for tree in trees.values():
            self._index(tree.body)

    def scope_of(self, node: ast.AST) -> ast.AST:
        """Return the outermost function or statement around a node."""
        return self._scopes.get(node, node)

    def find_definitions(self, function: Any) -> list[ast.AST]:
        """Return the source of a function, if the user wrote it."""
        code = getattr(inspect.unwrap(function), "__code__", None)
        if code is None or code.co_filename not in self._trees:
            return []
        return [
            node
            for node in ast.walk(self._trees[code.co_filename])
            if isinstance(node, _FUNCTIONS)
            and [*getattr(node, "decorator_list", ()), node][0].lineno == code.co_firstlineno
        ]

    def can_decide(self, code: Sequence[ast.AST]) -> bool:
        """Whether the result may depend on this code."""
        # The flag says whether the piece's return value is in doubt. A mere callee's is not.
        pending = [(piece, True) for piece in code]
        seen = set(pending)
        while pending:
            piece, affects_callers = pending.pop()
            found = {(callee, False) for callee in self._find_callees(piece)}
            for node in _walk_body(piece):
                if self._is_decisive(node):
                    return True
                found |= {(scope, True) for scope in self._find_readers(node, piece)}
                if affects_callers and isinstance(node, ast.Return | ast.Yield) and node.value:
                    name = getattr(self.scope_of(node), "name", "")
                    found |= {(scope, True) for scope in self._readers[name]}
            pending += found - seen
            seen |= found
        return False

    def _index(self, statements: Sequence[ast.stmt]) -> None:
        for scope in statements:
            if isinstance(scope, ast.ClassDef):
                self._definitions[scope.name].append(scope)
                self._index(scope.body)
                continue
            is_global = not isinstance(scope, _FUNCTIONS)
            for node in ast.walk(scope):
                self._scopes[node] = scope
                if isinstance(node, _NAMED):
                    self._definitions[node.name].append(node)
                elif isinstance(node, ast.Global):
                    self._globals.update(node.names)
                elif isinstance(node, ast.alias):
                    self._globals.add(node.asname or node.name)
                    self._aliases[node.asname or node.name] = node.name
                elif is_global and isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                    self._globals.add(node.id)
                    if isinstance(scope, ast.Assign):  # such as a list of gates
                        self._definitions[node.id].append(scope.value)
            for node in walk_without_output(scope):
                if not isinstance(getattr(node, "ctx", None), ast.Store) and last_name(node):
                    self._readers[last_name(node)].add(scope)

    def _find_callees(self, piece: ast.AST) -> Iterator[ast.AST]:
        for node in _walk_body(piece):
            if isinstance(node, ast.Name | ast.Attribute):
                name = last_name(node)
                yield from self._definitions.get(self._aliases.get(name, name), ())

    def _is_decisive(self, node: ast.AST) -> bool:
        match node:
            case ast.Assert() | ast.Raise() | ast.Constant(value="process_exit_code"):
                return True
            case ast.Call(func=ast.Name(id=name), args=arguments, keywords=keywords):
                if name in _DECISIVE_NAMES:
                    return True
                # A library's function that is given the run may judge it.
                is_known = self._aliases.get(name, name) in self._definitions
                is_harmless = name in vars(builtins) or name.startswith(("print_", "spawn"))
                given = map(last_name, [*arguments, *(keyword.value for keyword in keywords)])
                return not (is_known or is_harmless or _RUN_OBJECTS.isdisjoint(given))
        return isinstance(node, ast.Attribute) and node.attr in _DECISIVE_NAMES

    def _find_readers(self, node: ast.AST, piece: ast.AST) -> set[ast.AST]:
        """Return the scopes that read what a node of `piece` changes."""
        if isinstance(node, ast.Attribute) and node.attr in _MUTATORS:
            changed: ast.AST = node.value
        elif isinstance(getattr(node, "ctx", None), ast.Store):
            changed = node
        else:
            return set()
        while isinstance(changed, ast.Subscript):
            changed = changed.value
        readers = self._readers[last_name(changed)]
        if isinstance(changed, ast.Name) and changed.id not in self._globals:
            scope = self.scope_of(node)
            outside = set(walk_without_output(scope)) - set(ast.walk(piece))
            return readers & {scope} if changed.id in map(last_name, outside) else set()
        return readers


def walk_without_output(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its descendants, except for values that are only printed or logged."""
    if isinstance(node, ast.Call) and last_name(node.func) in _OUTPUT_FUNCTIONS:
        # A function whose result is printed may still judge its arguments.
        for inner in ast.walk(node):
            is_call = isinstance(inner, ast.Call) and isinstance(inner.func, ast.Name)
            if is_call and last_name(vars(inner)["func"]) not in vars(builtins):
                yield from ast.walk(inner)
        return
    yield node
    for child in ast.iter_child_nodes(node):
        yield from walk_without_output(child)


def last_name(node: ast.AST) -> str:
    """Return `c` for `c`, `a.b.c` or a string for `getattr`, and otherwise nothing."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(value=str(name)):
            return name
    return ""


def _walk_body(piece: ast.AST) -> Iterator[ast.AST]:
    """Walk a piece of code without the names of events, as `events.quit` ends nothing."""
    for node in ast.walk(piece):
        if not (isinstance(node, ast.Attribute) and last_name(node.value) == "events"):
            yield node

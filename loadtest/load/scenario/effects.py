"""Tells from a scenario's source whether a piece of it can decide the result of the run.

It can if it asserts, raises, sets the exit code, ends the run or sends. It also can through a
function that it uses, or through a value that it leaves for such code. Names are matched by their
spelling alone, so a doubt counts as yes. So does any use of an unknown library.
"""

import ast
import builtins
import inspect
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

_DECISIVE_NAMES: Final = frozenset(
    {"process_exit_code", "exit", "_exit", "quit", "stop", "kill", "fire", "measure", "log_error"}
    | {"raise_for_status", "check_call", "check_output", "check_returncode", "abort", "fail"}
    | {"pay", "send", "send_message"}
    | {"tasks", "weight", "fixed_count", "merchant", "user_classes"}
)
_OUTPUT_FUNCTIONS: Final = frozenset({"print", "debug", "info", "warning", "error"})
_MUTATORS: Final = frozenset(
    {"append", "appendleft", "extend", "insert", "add", "update", "setdefault", "set"}
    | {"put", "put_nowait", "pop", "remove", "discard", "clear", "release"}
)
# These decide a result only through the names above.
_KNOWN_LIBRARIES: Final = frozenset(
    {"locust", "gevent", "requests", "flask", "psutil", "prometheus_client", "loadtest"}
    | sys.stdlib_module_names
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
        self._known_imports: set[str] = set()
        self._unknown_imports: set[str] = set()
        self._modules = {Path(path.removesuffix("/__init__.py")).stem for path in trees}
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
                elif isinstance(node, ast.Import | ast.ImportFrom):
                    self._index_import(node)
                elif is_global and isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                    self._globals.add(node.id)
                    if isinstance(scope, ast.Assign):  # such as a list of gates
                        self._definitions[node.id].append(scope.value)
            for node in walk_without_output(scope):
                if not isinstance(getattr(node, "ctx", None), ast.Store) and last_name(node):
                    self._readers[last_name(node)].add(scope)

    def _index_import(self, statement: ast.Import | ast.ImportFrom) -> None:
        for alias in statement.names:
            name = _bound_name(alias)
            self._globals.add(name)
            self._aliases[name] = alias.name
            parts = (getattr(statement, "module", None) or alias.name).split(".")
            if parts[0] in _KNOWN_LIBRARIES:
                self._known_imports.add(name)
            elif self._modules.isdisjoint({parts[-1], alias.name}):
                self._unknown_imports.add(name)

    def _find_callees(self, piece: ast.AST) -> Iterator[ast.AST]:
        for node in _walk_body(piece):
            if isinstance(node, ast.Name | ast.Attribute):
                name = last_name(node)
                yield from self._definitions.get(self._aliases.get(name, name), ())

    def _is_decisive(self, node: ast.AST) -> bool:
        match node:
            case ast.Assert() | ast.Raise() | ast.Constant(value="process_exit_code"):
                return True
            case ast.alias():  # importing a module may add its listeners
                return _bound_name(node) in self._unknown_imports
            case ast.Name(id=name):
                return name in self._unknown_imports
            case ast.keyword(arg="check", value=value):  # of `subprocess.run`
                return ast.unparse(value) != "False"
            case ast.Call(func=function):
                name = self._aliases.get(last_name(function), last_name(function))
                if name in _DECISIVE_NAMES or name.startswith("assert"):
                    return True
                owner = ast.unparse(function).partition(".")[0]
                is_known = name in self._definitions or owner in self._known_imports
                return not is_known and _may_judge_run(node)
        return isinstance(node, ast.Attribute) and node.attr in _DECISIVE_NAMES

    def _find_readers(self, node: ast.AST, piece: ast.AST) -> set[ast.AST]:
        """Return the scopes that read what a node of `piece` changes."""
        if isinstance(node, ast.Attribute) and node.attr in _MUTATORS:
            changed: ast.AST = node.value
        elif isinstance(node, ast.Call) and last_name(node.func) == "setattr" and node.args[1:]:
            changed = node.args[1]
        elif isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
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
            if not isinstance(inner, ast.Call):
                continue
            is_function = isinstance(inner.func, ast.Name) and inner.func.id not in vars(builtins)
            if is_function or _may_judge_run(inner):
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


def _bound_name(alias: ast.alias) -> str:
    return alias.asname or alias.name.partition(".")[0]


def _may_judge_run(call: ast.Call) -> bool:
    """Whether a call is given the run, other than to print, keep or pass it on."""
    name = last_name(call.func)
    if name in _OUTPUT_FUNCTIONS | _MUTATORS or name in vars(builtins):
        return False
    given = map(last_name, [*call.args, *(keyword.value for keyword in call.keywords)])
    return not name.startswith(("print_", "spawn", "write")) and not _RUN_OBJECTS.isdisjoint(given)


def _walk_body(piece: ast.AST) -> Iterator[ast.AST]:
    """Walk a piece of code without the names of events, as `events.quit` ends nothing."""
    for node in ast.walk(piece):
        if not (isinstance(node, ast.Attribute) and last_name(node.value) == "events"):
            yield node

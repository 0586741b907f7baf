"""Code layout rules that import-linter's contracts (pyproject.toml) cannot express.

Each test reports all of its violations at once, as `file:line: problem`.
"""

import ast
import re
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest

ROOT: Final = Path(__file__).resolve().parent.parent
PACKAGES: Final = ("proto", "node", "coordinator", "deploy", "loadtest")
MAX_LINES: Final = 500
# A module that is almost entirely one class may be longer, so that no class is cut into pieces.
MAX_LINES_OF_ONE_CLASS: Final = 700
ONE_CLASS_SHARE: Final = 0.8
# Counted without the signature and the docstring, and with nested functions.
MAX_FUNCTION_LINES: Final = 70
MAX_POSITIONAL_FIELDS: Final = 7
# These build records for every payment, where keywords make each call measurably slower.
PER_PAYMENT_MODULES: Final = (
    "node.acquirers.iso8583",
    "node.acquirers.policy",
    "node.ledger.rules",
    "node.ledger.tables",
    "node.postgres.payments",
)

# Each library may be imported only by the listed modules and packages.
IMPORTERS: Final[dict[str, tuple[str, ...]]] = {
    "aetcd": (
        "coordinator.etcd.client",
        "coordinator.etcd.admin",
        "coordinator.etcd.leader_placement",
        "coordinator.etcd.member",
        "loadtest.bench.etcd_peer",
    ),
    "apsw": (
        "deploy.reconciliation",
        "deploy.backup.scratch",
        "deploy.inputs.bulk_insert",
        "deploy.merchants.notices.outbox",
        "loadtest.own_system.sending.preparations",
        "loadtest.load.replay",
        "loadtest.runs.aged_ledger",
        "node.storage",
    ),
    "grpc._cython": ("node.api.rpc",),
    "sqlite3": (),
    "locust": ("loadtest",),
    "gevent": ("loadtest",),
    "click": ("kessai", "deploy.cli", "loadtest"),
}
# These ask DNS for their own name as they start. `WsgiServer` and `ThreadingTCPServer` do not.
SERVERS_THAT_ASK_DNS: Final = (
    "http.server.HTTPServer",
    "http.server.ThreadingHTTPServer",
    "prometheus_client.start_http_server",
    "prometheus_client.start_wsgi_server",
    "wsgiref.simple_server",
)
# The only node package that may import the payment API's protobuf messages.
API_PACKAGES: Final = ("node.api",)

# Forbidden in pure modules, in addition to the contract in pyproject.toml.
IMPURE_IMPORTS: Final = frozenset(
    {"concurrent", "multiprocessing", "secrets", "socket", "subprocess", "tempfile", "threading"}
)
IMPURE_CALLS: Final = frozenset({"print", "open", "input", "hash", "now", "utcnow", "today"})

PRIVATE_ADDRESS: Final = re.compile(
    r"\b(?:10\.\d{1,3}|192\.168|172\.(?:1[6-9]|2\d|3[01]))\.\d{1,3}\.\d{1,3}\b"
)
TEXT: Final = frozenset({".py", ".toml", ".proto", ".md", ".txt", ".json", ".yml", ".sh", ""})
VAGUE_NAMES: Final = frozenset({"utils", "util", "helpers", "misc", "common", "shared"})
BRANCH_TYPES: Final = frozenset(
    kind for kind in vars(ast).values() if isinstance(kind, type) and getattr(kind, "_fields", ())
) - {ast.Name, ast.Constant}


def sources() -> Iterator[Path]:
    """Yield the project's Python files, excluding generated stubs."""
    yield ROOT / "kessai.py"
    for package in (*PACKAGES, "tests"):
        for path in sorted((ROOT / package).rglob("*.py")):
            if "_pb2" not in path.stem:
                yield path


@cache
def parsed(path: Path) -> ast.Module:
    """Return the file's syntax tree."""
    return ast.parse(path.read_bytes())


@pytest.fixture(scope="module", autouse=True)
def _free_trees() -> Iterator[None]:
    """Spare later tests a million nodes in every full garbage collection."""
    yield
    parsed.cache_clear()


def module(path: Path) -> str:
    """The dotted name of a source file."""
    dotted = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    return dotted.removeprefix("proto.")  # that folder is on the path, not a package


def within(name: str, packages: tuple[str, ...]) -> bool:
    """Whether the module `name` is one of `packages` or is inside one of them."""
    return any(name == each or name.startswith(f"{each}.") for each in packages)


def statements(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements at every depth. Unlike `ast.walk`, this visits no expressions."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for node in getattr(tree, field, ()):
            yield node
            yield from statements(node)


def branches(tree: ast.AST) -> list[ast.AST]:
    """Return the nodes at every depth but names and constants, much faster than `ast.walk`."""
    found = [tree]
    for node in found:
        for value in vars(node).values():
            if type(value) in BRANCH_TYPES:
                found.append(value)
            elif type(value) is list:
                found += [each for each in value if type(each) in BRANCH_TYPES]
    return found


def imports(path: Path) -> Iterator[tuple[int, str]]:
    """Yield every imported name with its line number, including nested imports."""
    for node in statements(parsed(path)):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                yield node.lineno, f"{node.module}.{alias.name}"


@cache
def pure_modules() -> tuple[str, ...]:
    """Return the modules that the "Pure modules" import contract in pyproject.toml lists."""
    settings: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())
    (contract,) = (
        each
        for each in settings["tool"]["importlinter"]["contracts"]
        if each["name"].startswith("Pure modules")
    )
    return tuple(contract["source_modules"])


def location(path: Path, line: int) -> str:
    """Format a location as `file:line`."""
    return f"{path.relative_to(ROOT)}:{line}"


def line_limit(tree: ast.Module, lines: int) -> int:
    """Return the most lines that a module may have, given that it has `lines`."""
    classes = (each for each in tree.body if isinstance(each, ast.ClassDef))
    largest = max((each.end_lineno - each.lineno + 1 for each in classes), default=0)
    return MAX_LINES_OF_ONE_CLASS if largest >= ONE_CLASS_SHARE * lines else MAX_LINES


def function_lengths(tree: ast.Module) -> Iterator[tuple[ast.AST, int]]:
    """Yield each function with the number of lines in its body, after the docstring."""
    for node in statements(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            body = node.body[1:] if ast.get_docstring(node) else node.body
            yield node, node.end_lineno - body[0].lineno + 1 if body else 0


def last_name(node: ast.AST) -> str:
    """Return the name of a variable or attribute without leading underscores, or else ""."""
    return (node.id if isinstance(node, ast.Name) else getattr(node, "attr", "")).lstrip("_")


def is_long_positional_constructor(node: ast.Call) -> bool:
    name = last_name(node.func)
    return len(node.args) > MAX_POSITIONAL_FIELDS and (name == "cls" or name[:1].isupper())


def is_condition(node: ast.AST) -> bool:
    """Whether an expression is a boolean by its form or its name."""
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.BoolOp():
            return any(map(is_condition, node.values))
        case ast.Call():
            return is_condition(node.func)
    return bool(re.fullmatch(r"bool|any|all|isinstance|(is|has)_\w+", last_name(node)))


def is_multiplied_by_condition(node: ast.BinOp) -> bool:
    """Whether a factor is a condition, or a literal with a word, which no count would repeat."""
    factors = (node.left, node.right)
    return isinstance(node.op, ast.Mult) and any(is_condition(f) or has_word(f) for f in factors)


def has_word(node: ast.AST) -> bool:
    match node:
        case ast.Constant(value=str(text)):
            return bool(re.search(r"[^\W\d]{2}", text))
        case ast.List(elts=parts) | ast.Tuple(elts=parts) | ast.JoinedStr(values=parts):
            return any(map(has_word, parts))
    return False


def hides_condition(loop: ast.For | ast.AsyncFor) -> bool:
    """Whether a loop is skipped by choosing an empty iterable."""
    choices = (loop.iter.body, loop.iter.orelse) if isinstance(loop.iter, ast.IfExp) else ()
    return any(ast.unparse(each) in ("()", "[]", "{}", "''") for each in choices)


def dense_forms(tree: ast.AST, *, is_per_payment: bool = False) -> Iterator[tuple[int, str]]:
    """Yield the line of each form that saves space but is easy to misread, with its remedy."""
    for node in branches(tree):
        match node:
            case ast.Call() if is_long_positional_constructor(node) and not is_per_payment:
                yield node.lineno, "pass the fields by keyword"
            case ast.BinOp() if is_multiplied_by_condition(node):
                yield node.lineno, "use `if` instead of multiplying by a condition"
            case ast.For() | ast.AsyncFor() if hides_condition(node):
                yield node.lineno, "put the `if` above the loop"


def test_source_has_no_dense_forms() -> None:
    found = [
        f"{location(path, line)}: {remedy}"
        for path in sources()
        if not within(module(path), ("tests",))
        for line, remedy in dense_forms(
            parsed(path), is_per_payment=module(path) in PER_PAYMENT_MODULES
        )
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("dense", "plain"),
    [
        ("Row(a, b, c, d, e, f, g, h)", "Row(a, b, c, d, e, f, g, h=h)"),
        ("rows._Row(a, b, c, d, e, f, g, h)", "rows.add(a, b, c, d, e, f, g, h)"),
        ("cls(a, b, c, d, e, f, g, h)", "cls(*fields)"),
        ("'s' * (count > 1)", "' ' * (width - 1)"),
        ("(not quiet) * text", "-sign * amount"),
        ("[row] * bool(rows)", "[row] * len(rows)"),
        ("text * (ready and self._is_last)", "text * (count or 1)"),
        ("['--follow'] * follow", "[''] * count"),
        ("f' on {host}' * remote", "f' on {host}' if remote else ''"),
        ("for a in b if c else (): pass", "for a in b if c else d: pass"),
        ("for a in [] if c else b: pass", "for a in b: pass"),
    ],
)
def test_dense_form_is_found_and_a_similar_plain_form_is_not(dense: str, plain: str) -> None:
    assert len(list(dense_forms(ast.parse(dense)))) == 1
    assert list(dense_forms(ast.parse(plain))) == []


def test_modules_stay_within_the_line_limit() -> None:
    long = [
        f"{path.relative_to(ROOT)}: {count} lines, at most {limit}"
        for path in sources()
        if not within(module(path), ("tests",))
        and (count := len(path.read_text().splitlines()))
        > (limit := line_limit(parsed(path), count))
    ]
    assert not long, "\n".join(long)


def test_functions_stay_within_the_line_limit() -> None:
    long = [
        f"{location(path, function.lineno)}: {function.name} has {count} lines, "
        f"at most {MAX_FUNCTION_LINES}"
        for path in sources()
        if not within(module(path), ("tests",))
        for function, count in function_lengths(parsed(path))
        if count > MAX_FUNCTION_LINES
    ]
    assert not long, "\n".join(long)


def test_only_a_module_of_one_class_has_the_higher_line_limit() -> None:
    half = "class Half:\n" + "    field = 1\n" * 299
    assert line_limit(ast.parse(half * 2), 600) == MAX_LINES
    assert line_limit(ast.parse(half + "    field = 1\n" * 300), 600) == MAX_LINES_OF_ONE_CLASS


def test_function_length_includes_nested_functions_but_not_the_docstring() -> None:
    source = 'async def outer(\n):\n  """Text."""\n  def inner():\n    pass\n\n  return inner'
    lengths = {each.name: count for each, count in function_lengths(ast.parse(source))}
    assert lengths == {"outer": 4, "inner": 1}


def test_statement_scan_enters_every_kind_of_block() -> None:
    tree = ast.parse(
        "try:\n  import a\nexcept E:\n  import b\nelse:\n  import c\nfinally:\n  import d\n"
        "match x:\n  case 1:\n    class C:\n      def f():\n        import e"
    )
    found = [each.names[0].name for each in statements(tree) if isinstance(each, ast.Import)]
    assert found == list("abcde")


def test_branch_scan_finds_every_node_that_can_contain_another() -> None:
    tree = parsed(ROOT / "tests/house.py")
    nodes = {each for each in ast.walk(tree) if not isinstance(each, ast.Name | ast.Constant)}
    assert set(branches(tree)) == {each for each in nodes if each._fields}


def test_no_module_has_a_generic_name() -> None:
    vague = [
        str(path.relative_to(ROOT))
        for path in sources()
        if VAGUE_NAMES.intersection(path.relative_to(ROOT).with_suffix("").parts)
    ]
    assert not vague, "\n".join(vague)


def test_restricted_libraries_are_imported_only_where_allowed() -> None:
    found = [
        f"{location(path, line)}: {module(path)} imports {name}; "
        f"only {', '.join(allowed) or 'nobody'}"
        for path in sources()
        if not within(module(path), ("tests",))
        for line, name in imports(path)
        for library, allowed in IMPORTERS.items()
        if within(name, (library,)) and not within(module(path), allowed)
    ]
    assert not found, "\n".join(found)


def test_servers_have_no_lazy_imports() -> None:
    """A late import would stall a payment, and after an update it would mix two releases."""
    found = [
        location(path, node.lineno)
        for path in sources()
        if within(module(path), ("node", "coordinator", "kessai_wire"))
        for node in statements(parsed(path))
        if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy
    ]
    assert not found, "\n".join(found)


def test_no_server_asks_dns_for_its_own_name() -> None:
    found = [
        f"{location(path, line)}: {name} looks up its address; use coordinator.runtime.wsgi_server"
        for path in sources()
        if not within(module(path), ("tests", "coordinator.runtime.wsgi_server"))
        for line, name in imports(path)
        if within(name, SERVERS_THAT_ASK_DNS)
    ]
    assert not found, "\n".join(found)


def test_only_the_api_package_imports_payment_messages() -> None:
    """Within `node`, only the API layer imports the payment protobuf messages."""
    found = [
        f"{location(path, line)}: {name}"
        for path in sources()
        if within(module(path), ("node",)) and not within(module(path), API_PACKAGES)
        for line, name in imports(path)
        if name.startswith("kessai_wire.settlement_pb2")
    ]
    assert not found, "\n".join(found)


def test_pure_modules_take_time_and_randomness_as_arguments() -> None:
    found = []
    for path in sources():
        if not within(module(path), pure_modules()):
            continue
        for line, name in imports(path):
            if name.partition(".")[0] in IMPURE_IMPORTS:
                found.append(f"{location(path, line)}: imports {name}")
        for node in branches(parsed(path)):
            if isinstance(node, ast.Call):
                called = node.func
                name = called.id if isinstance(called, ast.Name) else getattr(called, "attr", "")
                # Methods may share a builtin's name; only clock methods are forbidden.
                clock = name in ("now", "utcnow", "today")
                if name in IMPURE_CALLS and (clock or isinstance(called, ast.Name)):
                    found.append(f"{location(path, node.lineno)}: calls {name}()")
            elif isinstance(node, ast.Global):
                found.append(f"{location(path, node.lineno)}: global {', '.join(node.names)}")
    assert not found, "\n".join(found)


def test_project_files_contain_no_private_network_address() -> None:
    found = [
        f"{location(path, number)}: {match.group(0)}"
        for folder in (*PACKAGES, "tests", "docs", ".ci")
        for path in sorted((ROOT / folder).rglob("*"))
        if path.is_file() and path.suffix in TEXT and "_pb2" not in path.stem
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1)
        if (match := PRIVATE_ADDRESS.search(line))
    ]
    assert not found, "\n".join(found)


def test_no_test_is_skipped() -> None:
    marks = {"skip", "skipif", "xfail", "importorskip"}
    found = [
        f"{location(path, node.lineno)}: {node.attr}"
        for path in sorted((ROOT / "tests").rglob("*.py"))
        if re.search(rf"\.\s*({'|'.join(marks)})\b", path.read_text())
        for node in branches(parsed(path))
        if isinstance(node, ast.Attribute) and node.attr in marks
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize("network", ["10.1", "192.168", "172.31"])
def test_private_address_pattern_matches_only_private_networks(network: str) -> None:
    assert PRIVATE_ADDRESS.search(f"at {network}.2.3:7101")
    assert not PRIVATE_ADDRESS.search("127.0.0.1 198.18.0.1 172.32.0.1 0.10.1.2")

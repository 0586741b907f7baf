"""The manual describes every key of topology and drill files. Run this module to regenerate it.

A key's description is the docstring below its field, in Markdown with links relative to docs/.
If the declared default only stands for "not set", the docstring may end with "Default: TEXT."
"""

import ast
import inspect
import json
from functools import cache
from itertools import pairwise

import msgspec
import pytest

from deploy.state import PROJECT
from deploy.topology import Topology
from loadtest.drills.definition.drill import Drill, ShortForm
from loadtest.drills.definition.thresholds import OF_LOAD_TESTS
from loadtest.reports.markdown import Markers, markdown

COMMAND = "python -m tests.test_key_tables"
PAGES = {
    "topology.md": {"topology": Topology},
    "drill-files.md": {"drill": Drill, "method": ShortForm},
}
NOT_KEYS = (
    *("drill.name", "drill.is_built_in"),  # these come from the file's path
    *(f"drill.thresholds.{key}" for key in OF_LOAD_TESTS),
    "topology.wait_for_other_site",  # only stored topologies have it
)
# `kessai drill steps` and traffic.md have the keys of these tables.
DESCRIBED_ELSEWHERE = ("drill.steps", "drill.load.mix")


@cache
def field_docstrings(module):
    """Return the docstrings of a module's fields by class and name. Python does not keep them."""
    found = {}
    for owner in ast.parse(inspect.getsource(module)).body:
        if isinstance(owner, ast.ClassDef):
            for pair in pairwise(owner.body):
                match pair:
                    case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                        found[owner.name, name] = " ".join(text.split())
    return found


def description(struct, name):
    """Return a field's own or inherited docstring, or "" if it has none."""
    for base in struct.__mro__:
        if name in inspect.get_annotations(base):
            docstrings = field_docstrings(inspect.getmodule(base))
            if text := docstrings.get((base.__name__, name)):
                return text
    return ""


def declared_default(field):
    """Return a field's default as a TOML file would spell it."""
    value = field.default
    if field.required:
        return "required"
    if value in (None, "", (), msgspec.UNSET, msgspec.NODEFAULT):
        return "none"
    if isinstance(value, msgspec.Struct):
        return ""  # each key of a table has its own
    if isinstance(value, int | float):
        return json.dumps(value).removesuffix(".0")
    return f"`{json.dumps(value)}`"


def subtable(annotation):
    """Return the struct in an annotation such as `tuple[Site, ...]`, or None."""
    for kind in (annotation, *getattr(annotation, "__args__", ())):
        if hasattr(kind, "__struct_fields__"):
            return kind
    return None


def key_tables(path, struct):
    """Yield the dotted path and the rows of a table, and of each table below it."""
    rows = []
    for field in msgspec.structs.fields(struct):
        key = f"{path}.{field.encode_name}"
        meaning, _, default = description(struct, field.name).partition(" Default: ")
        inner = None if key in DESCRIBED_ELSEWHERE else subtable(field.type)
        if inner:
            yield from key_tables(key, inner)
        if meaning:
            default = default.removesuffix(".") or declared_default(field)
            rows.append((f"`{field.encode_name}`", default, meaning))
        elif not inner and key not in NOT_KEYS:
            raise ValueError(f"{key} needs a docstring below its field in {struct.__name__}")
    yield path, rows


def fill_tables(text, roots):
    """Return a page with current tables. Raises `ValueError` if a table has no markers."""
    for root, struct in roots.items():
        for path, rows in key_tables(root, struct):
            markers = Markers(f"<!-- {path}: made by `{COMMAND}` -->", f"<!-- {path}: end -->")
            text = markers.fill(text, markdown(("key", "default", "meaning"), rows))
    return text


@pytest.mark.parametrize("page", PAGES)
def test_key_tables_in_the_manual_match_the_declarations(page):
    text = (PROJECT / "docs" / page).read_text("utf-8")
    assert fill_tables(text, PAGES[page]) == text, f"run {COMMAND}"


class Described(msgspec.Struct):
    host: str
    """The
    server."""
    wait_s: float = 0.0
    """A delay."""
    alias: str = ""
    """Another name. Default: `host`."""


class Undescribed(Described):
    port: int = 1


def test_row_has_the_docstring_and_the_declared_or_described_default():
    assert dict(key_tables("file", Described))["file"] == [
        ("`host`", "required", "The server."),
        ("`wait_s`", "0", "A delay."),
        ("`alias`", "`host`", "Another name."),
    ]


def test_key_without_a_description_is_an_error():
    with pytest.raises(ValueError, match=r"file\.port"):
        dict(key_tables("file", Undescribed))


def test_table_without_a_place_on_the_page_is_an_error():
    with pytest.raises(ValueError, match="<!-- file: "):
        fill_tables("# Keys", {"file": Described})


if __name__ == "__main__":
    for name, roots in PAGES.items():
        page = PROJECT / "docs" / name
        page.write_text(fill_tables(page.read_text("utf-8"), roots), "utf-8")

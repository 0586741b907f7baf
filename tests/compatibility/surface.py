"""Prints the names that the manual shows, for a release's `surface.txt`.

    python -m tests.compatibility.surface [FILE]

Each line is `OWNER: NAME NAME ...`. With a release's FILE, it prints every name that the owners
in that file have today, shown or not, so deleting a page does not withdraw a promise.
It runs in its own process because importing Locust monkey-patches the standard library.
"""

import importlib
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
import msgspec
from google.protobuf.descriptor_pb2 import FileDescriptorProto

type Name = tuple[str, str]
"""An owner and one of its names, such as ("command kessai load", "--rate")."""

LIBRARIES = ("kessai", "kessai_client")
OWN = ("coordinator", "deploy", "kessai", "loadtest", "node")
IMPORT = re.compile(rf"^from ((?:{'|'.join(OWN)})[\w.]*) import (.+)", re.MULTILINE)
CODE = re.compile(r"^```.*?^```|`[^`\n]+`", re.MULTILINE | re.DOTALL)


def parse(text: str) -> set[Name]:
    rows = (line.split(": ") for line in text.splitlines())
    return {(owner, name) for owner, names in rows for name in names.split()}


def python_names(module: str, name: str) -> Iterator[Name]:
    """Yield an importable name, its members and their parameters. Nothing if it is gone."""
    try:
        value = getattr(__import__(module, fromlist=[name]), name)
    except AttributeError, ImportError:
        return
    yield f"import {module}", name
    functions = {name: value}
    bases = value.__mro__ if inspect.isclass(value) else ()
    for base in (each for each in reversed(bases) if each.__module__.startswith(OWN)):
        members = {*vars(base), *base.__annotations__}
        yield from ((f"class {module}.{name}", each) for each in members if each[0] != "_")
        functions |= {f"{name}.{each}": getattr(value, each, None) for each in members}
    for path, function in functions.items():
        if inspect.isfunction(function) and not re.search(r"\._(?!_init__)", path):
            code = inspect.unwrap(function).__code__  # a signature would evaluate annotations
            parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
            yield from ((f"def {module}.{path}", each) for each in parameters if each != "self")


def command_names(command: click.Command, path: str) -> Iterator[Name]:
    """Yield the visible options and subcommands, and the choices of each option."""
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            yield from ((f"command {path}", each) for each in option.opts + option.secondary_opts)
            choices = getattr(option.type, "choices", ())
            yield from ((f"choice {path} {option.opts[0]}", str(each)) for each in choices)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if not (child := command.get_command(context, name)).hidden:
                yield f"command {path}", name
                yield from command_names(child, f"{path} {name}")


def key_names(path: str, shape: msgspec.inspect.Type) -> Iterator[Name]:
    """Yield the keys of each table in a file."""
    match shape:
        case msgspec.inspect.StructType():
            for field in shape.fields:
                yield f"table {path}", field.encode_name
                yield from key_names(f"{path}.{field.encode_name}", field.type)
        case msgspec.inspect.Metadata(type=inner) | msgspec.inspect.CollectionType(item_type=inner):
            yield from key_names(path, inner)
        case msgspec.inspect.UnionType():
            for option in shape.types:
                yield from key_names(path, option)


def file_and_metric_names() -> Iterator[Name]:
    from deploy.topology import Topology
    from kessai_wire.control_pb2 import NodeStatus
    from loadtest.drills.definition.drill import STEPS, Drill
    from loadtest.drills.faults import FAULTS
    from node.metrics import Metrics

    steps = {**STEPS, **FAULTS}
    yield from (("steps", name) for name in steps)
    for name, kind in {"topology": Topology, "drill": Drill, **steps}.items():
        yield from key_names(name, msgspec.inspect.type_info(kind))
    for family in Metrics(NodeStatus, lambda: (0, 0.0)).collect():
        yield "metrics", family.name + ("_total" if family.type == "counter" else "")


def protocol_names() -> Iterator[Name]:
    """Yield the RPCs, the fields and enum values as `NAME=NUMBER`, and the reserved numbers."""
    for name in ("control", "settlement"):
        stubs = importlib.import_module(f"kessai_wire.{name}_pb2")
        file = FileDescriptorProto.FromString(stubs.DESCRIPTOR.serialized_pb)
        for service in file.service:
            yield from ((f"service {service.name}", rpc.name) for rpc in service.method)
        for enum in file.enum_type:
            yield from ((f"enum {name}.{enum.name}", f"{e.name}={e.number}") for e in enum.value)
        for message in file.message_type:
            path = f"{name}.{message.name}"
            yield from ((f"message {path}", f"{e.name}={e.number}") for e in message.field)
            for span in message.reserved_range:
                yield from ((f"reserved {path}", str(n)) for n in range(span.start, span.end))


def other_names() -> set[Name]:
    return {
        *command_names(importlib.import_module("kessai").main, "kessai"),
        *file_and_metric_names(),
    }


def keep_shown(names: Iterable[Name], text: str) -> set[Name]:
    """Return the names that a Markdown text has as code."""
    words = set(re.findall(r"[\w-]+", " ".join(CODE.findall(text))))
    return {(owner, name) for owner, name in names if name in words}


def list_shown_names() -> set[Name]:
    """Return the client libraries' names, and the others that the manual shows.

    A member of a class counts if a page that imports the class has it.
    """
    paths = {Path("README.md"), Path("proto/README.md"), *Path("docs").rglob("*.md")}
    paths.remove(Path("docs/upgrading.md"))
    pages = [path.read_text("utf-8") for path in paths]
    shown = keep_shown(other_names(), "\n".join(pages))
    for page in pages:
        for module, names in IMPORT.findall(page):
            for name in names.split(","):
                shown |= keep_shown(python_names(module, name.split()[0]), page)
    for library in LIBRARIES:
        for name in importlib.import_module(library).__all__:
            shown.update(python_names(library, name))
    return shown


def main(release: str = "") -> None:
    importlib.import_module("locust")  # must come before anything imports ssl
    if release:
        names = other_names()
        for owner, name in parse(Path(release).read_text("utf-8")):
            if owner.startswith("import "):
                names.update(python_names(owner.removeprefix("import "), name))
    else:
        names = list_shown_names()
    by_owner = defaultdict(list)
    for owner, name in sorted({*names, *protocol_names()}):
        by_owner[owner].append(name)
    for owner, owned in by_owner.items():
        print(f"{owner}:", *owned)


if __name__ == "__main__":
    main(*sys.argv[1:])

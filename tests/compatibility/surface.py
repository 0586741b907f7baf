"""Prints the public interface and its defaults, one sorted line per item.

    python -m tests.compatibility.surface > tests/compatibility/releases/NAME/surface.txt

It runs in its own process because importing Locust monkey-patches the standard library.
A module's public names are those in its `__all__` and those in the snapshot of any release.
`--reexports` lists every name that a module has instead, to compare with those snapshots.
"""

import importlib
import inspect
import pkgutil
import re
import sys
from enum import Enum
from functools import cache
from pathlib import Path

import click
import msgspec
from google.protobuf.descriptor_pb2 import FieldDescriptorProto

from tests.compatibility.defaults import default_line, field_defaults
from tests.compatibility.releases import RELEASES, lines

PUBLIC_MODULES = (
    "kessai",
    "kessai_wire",
    "deploy.clusters.interface",
    "deploy.topology",
    "loadtest.checkers",
    "loadtest.client",
    "loadtest.drills.faults",
    "loadtest.evidence",
    "loadtest.load",
)
OWN_PACKAGES = ("coordinator", "deploy", "kessai_client", "kessai_wire", "loadtest", "node")
# These follow the machine, its Python or the newest stored format.
VARYING_DEFAULTS = (
    "default option kessai bundle --python ",
    "default option kessai mutants --jobs ",
    "default option kessai sim --jobs ",
    "default python loadtest.evidence.bundle.Manifest format ",
)


def command_lines(command, path="kessai"):
    yield f"command {path}"
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for position, argument in enumerate(arguments, 1):
        yield f"argument {path} {position}"
        if not argument.required:
            yield default_line(f"argument {path} {position}", argument.to_info_dict()["default"])
    for option in command.params:
        if isinstance(option, click.Option):
            for name in (*option.opts, *option.secondary_opts):
                yield f"option {path} {name}" + ("" if option.is_flag else " VALUE")
            if not option.required:
                subject = f"option {path} {max(option.opts, key=len)}"
                yield default_line(subject, option.to_info_dict()["default"])
            for choice in getattr(option.type, "choices", ()):
                yield f"choice {path} {max(option.opts, key=len)} {choice}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in {*command.commands, *command.list_commands(context)}:
            yield from command_lines(command.get_command(context, name), f"{path} {name}")


def launcher_lines():
    for name in re.findall(r"^    ([a-z]+)\)", Path("kessai").read_text("utf-8"), re.MULTILINE):
        yield f"command kessai {name}"


def message_lines(messages, enums):
    for enum in enums:
        for value in enum.values:
            yield f"enum {enum.full_name}.{value.name} = {value.number}"
    for message in messages:
        for field in message.fields:
            named = field.message_type or field.enum_type
            scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
            kind = "repeated " * field.is_repeated + (named.name if named else scalar)
            yield f"field {field.full_name} = {field.number} {kind}"
        yield from message_lines(message.nested_types, message.enum_types)


def protocol_lines(package="kessai_wire"):
    for name in ("control", "settlement"):
        file = importlib.import_module(f"{package}.{name}_pb2").DESCRIPTOR
        yield from message_lines(
            file.message_types_by_name.values(), file.enum_types_by_name.values()
        )
        for service in file.services_by_name.values():
            for rpc in service.methods:
                request = "stream " * rpc.client_streaming + rpc.input_type.name
                reply = "stream " * rpc.server_streaming + rpc.output_type.name
                yield f"rpc {rpc.full_name}({request}) returns ({reply})"


def metric_lines():
    from kessai_wire.control_pb2 import NodeStatus
    from node.metrics import Metrics

    status = NodeStatus(role="leader", peers=[{"node": "a2", "site": "a"}])
    for family in Metrics(lambda: status, lambda: (0, 0.0)).collect():
        yield f"metric {family.name} {family.type}"
        for sample in family.samples:
            yield from (f"label {family.name} {label}" for label in sample.labels)


def route_lines():
    from deploy.topology import find
    from loadtest.cli.console import application

    for route in application(find("one-site-3node")).routes:
        for method in set(getattr(route, "methods", None) or {"GET"}) - {"HEAD"}:
            yield f"route {method} {route.path}"


def key_lines(path, kind):
    """The keys and enumerated values of a file that is read into the struct `kind`."""
    shape = kind if isinstance(kind, msgspec.inspect.Type) else msgspec.inspect.type_info(kind)
    match shape:
        case msgspec.inspect.StructType():
            defaults = field_defaults(shape.cls)
            for field in shape.fields:
                yield f"key {path}.{field.encode_name}"
                if field.name in defaults:
                    yield default_line(f"key {path}.{field.encode_name}", defaults[field.name])
                yield from key_lines(f"{path}.{field.encode_name}", field.type)
        case msgspec.inspect.Metadata(type=inner) | msgspec.inspect.CollectionType(item_type=inner):
            yield from key_lines(path, inner)
        case msgspec.inspect.UnionType():
            for option in shape.types:
                yield from key_lines(path, option)
        case msgspec.inspect.LiteralType(values=values) | msgspec.inspect.EnumType(cls=values):
            yield from (f"value {path} {value}" for value in values)


def file_lines():
    from deploy.operations import service_windows
    from deploy.topology import Topology
    from loadtest.drills.definition.drill import STEPS, Drill, ShortForm
    from loadtest.drills.faults import FAULTS
    from loadtest.load.plan import LoadPlan

    yield from key_lines("topology", Topology)
    yield from key_lines("windows", service_windows.WindowFile)
    yield from key_lines("load-plan", LoadPlan)
    yield from key_lines("drill", Drill)
    yield from key_lines("drill", ShortForm)
    for name, kind in {**STEPS, **FAULTS}.items():
        yield f"value drill.steps.do {name}"
        yield from key_lines(f"drill.steps.{name}", kind)


def find_signature(value):
    """Return the signature of a function or constructor, and None for anything else."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or isinstance(value, type(Enum)):
        return None
    try:
        return inspect.signature(value)
    except TypeError, ValueError:  # a cached property or a built-in constructor
        return None


def signature_lines(path, value):
    """Yield a line like `f(a, b=, *, c)`, where `=` marks a default, and one for each default."""
    found = find_signature(value)
    if found is None:
        yield f"python {path}"
        return
    plain = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else 0)
        for each in found.parameters.values()
    ]
    yield f"python {path}{inspect.Signature(plain)}".replace("=0", "=")
    fields = field_defaults(value) if inspect.isclass(value) else {}
    for name, each in found.parameters.items():
        if each.default is not each.empty:
            yield default_line(f"python {path} {name}", fields.get(name, each.default))


@cache
def released_paths():
    """The dotted path of every Python name that a release made public."""
    return {
        line.removeprefix("python ").partition("(")[0]
        for release in RELEASES
        for line in lines(release, "surface.txt")
        if line.startswith("python ")
    }


def public_names(module):
    released = {name for name in dir(module) if f"{module.__name__}.{name}" in released_paths()}
    return released | set(getattr(module, "__all__", ()))


def python_lines(path, owner, names):
    for name in names:
        if name.startswith("_"):
            continue
        # A field without a default is only an annotation of its class.
        value = getattr(owner, name) if inspect.ismodule(owner) else getattr(owner, name, None)
        yield from signature_lines(f"{path}.{name}", value)
        if inspect.ismodule(owner) and inspect.isclass(value):
            yield from class_lines(f"{path}.{name}", value)


def class_lines(path, kind):
    """The methods and fields of a class, and the `except` clauses that catch an exception."""
    for base in kind.__mro__:
        if base.__module__.startswith(OWN_PACKAGES) and not is_generated(base.__module__):
            yield from python_lines(path, kind, {*vars(base), *inspect.get_annotations(base)})
            # A user's subclass inherits these settings, as a system file does `timeout_s`.
            for name, annotation in inspect.get_annotations(base).items():
                if "ClassVar[float]" in str(annotation) and hasattr(kind, name):
                    yield default_line(f"python {path} {name}", getattr(kind, name))
        if base is not kind and issubclass(base, Exception):
            yield f"exception {path} is {base.__name__}"


def is_generated(module):
    """Whether a module is a protobuf stub, which `protocol_lines` describes."""
    return "_pb2" in module


def module_lines(modules, names_of):
    for name in modules:
        module = importlib.import_module(name)
        yield from python_lines(name, module, names_of(module))
        children = pkgutil.iter_modules(getattr(module, "__path__", []), f"{name}.")
        written = [child.name for child in children if not is_generated(child.name)]
        yield from module_lines(written, names_of)


def exported_lines():
    """The public names of modules whose other names are internal."""
    from loadtest.drills import targets

    for module in map(importlib.import_module, ("kessai", "kessai_client")):
        yield from python_lines(module.__name__, module, getattr(module, "__all__", ()))
    yield from python_lines(targets.__name__, targets, ["TargetKind"])


def reexported_lines():
    import loadtest.evidence
    from loadtest.compat.modules import ALIASES, evidence

    yield from module_lines([*PUBLIC_MODULES, *ALIASES], dir)
    yield from python_lines("loadtest.evidence", loadtest.evidence, evidence.__all__)


def main():
    importlib.import_module("locust")  # must come before anything imports ssl
    surface = {
        *(
            reexported_lines()
            if "--reexports" in sys.argv
            else module_lines(PUBLIC_MODULES, public_names)
        ),
        *exported_lines(),
        *command_lines(importlib.import_module("kessai").main),
        *launcher_lines(),
        *protocol_lines(),
        *metric_lines(),
        *route_lines(),
        *file_lines(),
    }
    print("\n".join(sorted(line for line in surface if not line.startswith(VARYING_DEFAULTS))))


if __name__ == "__main__":
    main()

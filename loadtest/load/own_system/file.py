"""Runs the file that describes a user's own system, and checks what it declares.

The text of the user's exceptions may hold a password. It goes only to standard error, which is
never part of the evidence. Messages that are passed on name the exception's type and line.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import math
import os
import re
import shlex
import sys
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal
from uuid import UUID

from coordinator.runtime.installation import install_command
from deploy.inputs.files import naming, read_text
from deploy.inputs.values import InputError, did_you_mean
from loadtest.client.system import Commands, Outcome, Reply, System
from loadtest.evidence.charges import SystemFile

_MODULE: Final = "kessai_system"
_POLICIES: Final = ("retry", "reverse", "give up")
_OWNERS: Final = ("pool", "terminal")
_MAX_NAME_LENGTH: Final = 64
_MAX_SECONDS: Final = 3_600
_MAX_RETRIES: Final = 100
_MAX_REFERENCE_LENGTH: Final = 255
_MAX_NOTE_LENGTH: Final = 200
_OPTIONAL_METHODS: Final = ("refund", "authorise", "capture")
_MIXED: Final = "is asynchronous in a blocking class; remove `async`, or make pay an `async def`"
_PLAIN_REPLIES: Final = {outcome: Reply(outcome) for outcome in Outcome}
_LOCUST_IMPORT: Final = re.compile(r"^(from|import) +(locust|loadtest\.load\.locustfile)\b", re.M)


def load_system(path: Path, sha256: str = "") -> tuple[SystemFile, type[System]]:
    """Run the file in its folder, and return its subclass of `System`. Raises `InputError`.

    This changes the working directory, so only a child process calls it. With `sha256`, the file
    must not have changed.
    """
    source = read_text(path)
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    if sha256 not in ("", digest):
        raise InputError(f"{path}: the file has changed since the run began")
    # Before it runs, because Locust's patches of the standard library would hang this process.
    if _LOCUST_IMPORT.search(source) and System.__module__ not in source:
        raise InputError(
            f"{path}: this is a load scenario, not a system file. "
            f"To check and run it: kessai load -f {shlex.quote(str(path))}"
        )
    os.chdir(path.parent)
    # Last, so that a file that is named after its client library can still import that library.
    sys.path.append(str(path.parent))
    module = sys.modules[_MODULE] = ModuleType(_MODULE)
    module.__file__ = str(path)
    try:
        with running_user_code(path, "loading the file"):
            exec(compile(source, path, "exec", dont_inherit=True), vars(module))
    except UserCodeFailed as problem:
        raise UserCodeFailed(f"{problem}{_describe_hidden_neighbour(path, source)}") from None
    with naming(path):
        system = _find_class(module)
        _check_methods(system)
        _check_faults(system.faults)
        _check_spelling(system)
        has_charges = callable(system.charges) and system.charges is not System.charges
        # A helper of this name would fail the trial of a load test that needs no charges.
        looks_up = (
            not has_charges and _defines(system, "look_up") and not _uses_itself(system, "look_up")
        )
        file = SystemFile(
            name=_check_name(system.name or path.stem),
            path=str(path),
            sha256=digest,
            on_unknown=system.on_unknown,
            timeout_s=_check_seconds("timeout_s", system.timeout_s),
            settle_s=_check_seconds("settle_s", system.settle_s, may_be_zero=True),
            recover_s=_check_seconds("recover_s", system.recover_s),
            can_list=has_charges or looks_up,
            looks_up=looks_up,
            connection=_read_connection(system),
            retries=_read_retries(system),
            methods=tuple(name for name in _OPTIONAL_METHODS if _defines(system, name)),
        )
    return file, system


def _describe_hidden_neighbour(path: Path, source: str) -> str:
    """Return a hint if the file imports a neighbour whose name another module already has."""
    for name in re.findall(r"^\s*(?:from|import)\s+(\w+)", source, re.MULTILINE):
        neighbour = path.with_name(f"{name}.py")
        is_taken = name in sys.modules and getattr(sys.modules[name], "__file__", "") != str(
            neighbour
        )
        if is_taken and neighbour != path and neighbour.exists():
            return f"; another module is called {name}, so rename {neighbour.name}"
    return ""


def _find_class(module: ModuleType) -> type[System]:
    """Return the one subclass of `System` that the file defines and does not extend."""
    defined = {
        value
        for value in vars(module).values()
        if isinstance(value, type) and issubclass(value, System) and value.__module__ == _MODULE
    }
    leaves = [kind for kind in defined if defined.isdisjoint(kind.__subclasses__())]
    if len(leaves) != 1:
        found = ", ".join(sorted(kind.__name__ for kind in leaves)) or "none"
        raise InputError(f"expected one subclass of {System.__module__}.System; found {found}")
    return leaves[0]


def _check_methods(system: type[System]) -> None:
    """Raise `InputError` unless the class has the methods that its policy needs."""
    policy = getattr(system, "on_unknown", None)
    if policy not in _POLICIES:
        hint = did_you_mean(policy, _POLICIES) if isinstance(policy, str) else ""
        raise InputError(
            'set on_unknown to what your terminals do after a timeout: "retry", "reverse" or '
            f'"give up"{hint}'
        )
    if system.pay is System.pay:
        raise InputError(f"{system.__name__} needs a method pay(self, payment)")
    if policy == "reverse" and system.reverse is System.reverse:
        raise InputError('on_unknown = "reverse" needs a method reverse(self, payment)')
    if is_asynchronous(system):
        return
    for name in ("reverse", "close"):
        if inspect.iscoroutinefunction(getattr(system, name)):
            raise InputError(f"{name} {_MIXED}")


def is_asynchronous(system: type[System]) -> bool:
    """Whether `pay` is an `async def`. A decorator that makes it block is not looked through."""
    return inspect.iscoroutinefunction(system.pay)


def _check_faults(faults: object) -> None:
    """Raise `InputError` unless `faults` maps names to their commands."""
    example = '{"NAME": Commands(inject="...", repair="...", healthy="...")}'
    if not isinstance(faults, Mapping):
        raise InputError(f"faults: expected {example}")
    for name, commands in faults.items():
        if not (isinstance(name, str) and name and isinstance(commands, Commands)):
            raise InputError(f"faults: expected {example}")
        for key in ("inject", "repair", "healthy", "active"):
            command = getattr(commands, key)
            if key in ("repair", "active") and command == "":
                continue
            if not isinstance(command, str) or not command.strip() or "\0" in command:
                raise InputError(f"faults: {name}: {key}: expected a shell command in one string")


def _check_spelling(system: type[System]) -> None:
    """Raise `InputError` for a time without its unit, which would silently keep its default."""
    for key in ("timeout", "settle", "recover"):
        is_declared = any(f"{key}_s" in vars(base) for base in system.__mro__ if base is not System)
        if isinstance(getattr(system, key, None), int | float) and not is_declared:
            raise InputError(f"Kessai does not read {key}; set {key}_s")


def _defines(system: type[System], name: str) -> bool:
    """Whether the class has this method for Kessai, and not from a base such as an SDK's client."""
    owner = next((base for base in system.__mro__ if name in vars(base)), object)
    is_for_kessai = issubclass(owner, System) or getattr(owner, "pay", None) is system.pay
    return is_for_kessai and callable(getattr(system, name))


def _uses_itself(system: type[System], name: str) -> bool:
    """Whether the files of the class and its bases use this attribute, as in `self.retries`."""
    owners = {"self", "cls", "type(self)", "self.__class__"}
    owners.update(base.__name__ for base in system.__mro__)
    for base in system.__mro__:
        with suppress(OSError, SyntaxError, TypeError, ValueError):  # a base may have no source
            for node in ast.walk(ast.parse(Path(inspect.getfile(base)).read_bytes())):
                is_named = isinstance(node, ast.Attribute) and node.attr == name
                if is_named and ast.unparse(node).removesuffix(f".{name}") in owners:
                    return True
    return False


def _read_connection(system: type[System]) -> Literal["pool", "terminal"]:
    """Return who owns an instance. Raises `InputError` for a misspelt choice.

    Any other value is the user's own, such as a connection string.
    """
    declared: object = getattr(system, "connection", None)
    if not isinstance(declared, str) or declared == "pool":
        return "pool"
    if declared == "terminal":
        return "terminal"
    hint = did_you_mean(declared, _OWNERS) if len(declared) <= len("per_terminals") else ""
    if hint and not _uses_itself(system, "connection"):
        raise InputError(f'connection: expected "pool" or "terminal"{hint}')
    return "pool"


def _read_retries(system: type[System]) -> int:
    """Return how often a terminal retries. Raises `InputError` for a wrong number.

    An object, such as a library's retry policy, is the user's own. So is a number that the class
    uses itself: retries that its real terminals never send could be charged twice.
    """
    declared: object = getattr(system, "retries", None)
    if system.on_unknown == "retry" or not isinstance(declared, int | float | str):
        return 0
    if _uses_itself(system, "retries"):
        return 0
    if type(declared) is not int or not 0 <= declared <= _MAX_RETRIES:
        raise InputError(f"retries: expected a whole number from 0 to {_MAX_RETRIES}")
    return declared


def _check_name(name: object) -> str:
    """Return a name that can be typed at the prompt. Raises `InputError`."""
    if isinstance(name, str) and name.isprintable() and 0 < len(name.strip()) <= _MAX_NAME_LENGTH:
        return name.strip()
    raise InputError(f"name: expected one line of at most {_MAX_NAME_LENGTH} characters")


def _check_seconds(key: str, value: object, *, may_be_zero: bool = False) -> float:
    """Return a declared time. Raises `InputError`."""
    seconds = value if isinstance(value, int | float) and not isinstance(value, bool) else math.nan
    if 0 < seconds <= _MAX_SECONDS or (may_be_zero and seconds == 0):
        return float(seconds)
    least = "from 0" if may_be_zero else "above 0 and"
    raise InputError(f"{key}: expected a number of seconds, {least} up to {_MAX_SECONDS}")


def create_instance(system: type[System], terminal: int | None) -> System:
    """Connect. An instance that belongs to a `terminal` knows that before its `__init__` runs."""
    if terminal is None:
        return system()
    instance = system.__new__(system)
    instance.terminal = terminal
    system.__init__(instance)
    return instance


async def call_method(method: Callable[..., Any], *arguments: object) -> Any:
    """Call a method of an asynchronous class, and await what it returns if that is needed."""
    returned = method(*arguments)
    while hasattr(type(returned), "__await__"):
        returned = await returned
    return returned


async def open_async_instance(
    system: type[System],
    terminal: int | None,
    watch: Callable[[str, Coroutine[Any, Any, Any]], Awaitable[Any]] = lambda _, work: work,
) -> System:
    """Connect an asynchronous class. `watch` wraps each method's call, and gets its name."""
    instance: System = await watch("__init__", call_method(create_instance, system, terminal))
    if inspect.iscoroutinefunction(connect := getattr(instance, "connect", None)):
        try:
            await watch("connect", connect())
        except Exception:
            with suppress(Exception):  # it may close what `connect` never opened
                await watch("close", call_method(instance.close))
            raise
    return instance


def check_reply(path: Path, method: str, returned: object) -> Reply:
    """Return what a method that sends has returned, fit for the evidence. Raises `InputError`."""
    if isinstance(returned, Outcome):
        return _PLAIN_REPLIES[returned]
    if not isinstance(returned, Reply) or not isinstance(returned.outcome, Outcome):
        if inspect.iscoroutine(returned):
            returned.close()
            raise InputError(f"{path}: {method} {_MIXED}")
        wrong = returned.outcome if isinstance(returned, Reply) else returned
        raise InputError(
            f"{path}: {method} returned {describe_type(wrong)}; "
            "return Outcome.APPROVED, Outcome.DECLINED or Outcome.UNKNOWN, or a Reply with one"
        )
    reference = to_reference(returned.reference)
    # Cutting it short could make two references one, and would break a refund.
    if reference is None or len(reference) > _MAX_REFERENCE_LENGTH or not reference.isprintable():
        raise InputError(
            f"{path}: {method} returned a reference that is not one line of at most "
            f"{_MAX_REFERENCE_LENGTH} characters"
        )
    note = str(returned.note or "")[:_MAX_NOTE_LENGTH]
    if not note.isprintable():
        note = "".join(character if character.isprintable() else " " for character in note)
    return Reply(returned.outcome, reference, note)


def to_reference(value: object) -> str | None:
    """Return a system's own id as text; None if it is no id. Databases return numbers and UUIDs."""
    if value is None:
        return ""
    is_id = isinstance(value, str | int | UUID) and not isinstance(value, bool)
    return str(value).strip() if is_id else None


def describe_type(value: object) -> str:
    """Name a value's type, and not the value, which may be a secret."""
    return "None" if value is None else f"a value of type {type(value).__name__}"


class UserCodeFailed(InputError):
    """The user's code raised an exception."""


@contextmanager
def running_user_code(path: Path, activity: str) -> Iterator[None]:
    """Print an exception's text, and raise `UserCodeFailed` with only its type and line."""
    try:
        yield
    except BaseException as problem:  # also a call of `sys.exit`
        where = f"{path}{_find_line(path, problem)}"
        print(f"{where}: {type(problem).__name__}: {problem}", file=sys.stderr, flush=True)
        message = f"{where}: {activity} raised {type(problem).__name__}"
        if isinstance(problem, ModuleNotFoundError):
            message += f"; install the library with: {install_command('PACKAGE')}"
        raise UserCodeFailed(message) from None


def _find_line(path: Path, problem: BaseException) -> str:
    """Return a colon and the last line of the file that led to an exception, or ""."""
    if isinstance(problem, SyntaxError) and problem.filename == str(path):
        return f":{problem.lineno}"
    frames = traceback.walk_tb(problem.__traceback__)
    lines = [line for frame, line in frames if frame.f_code.co_filename == str(path)]
    return f":{lines[-1]}" if lines else ""

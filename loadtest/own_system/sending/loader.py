"""Runs the file that describes a user's own system, and calls its methods.

The text of the user's exceptions may hold a password. It goes only to standard error, which is
never part of the evidence. Messages that are passed on name the exception's type and line.
"""

import hashlib
import inspect
import os
import shlex
import sys
import traceback
import unicodedata
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final
from uuid import UUID

from coordinator.runtime.installation import install_command
from deploy.inputs.files import naming, read_text
from deploy.inputs.values import InputError
from kessai_client.system import Outcome, Reply, System, WithAccounts, WithPreparation, WithTotals
from loadtest.evidence.charges import SystemFile
from loadtest.load.user_imports import allow_imports, list_import_folders
from loadtest.own_system.sending.declarations import MIXED, read_declarations

_MODULE: Final = "kessai_system"
_MAX_REFERENCE_LENGTH: Final = 255
_MAX_NOTE_LENGTH: Final = 200
_PLAIN_REPLIES: Final = {outcome: Reply(outcome) for outcome in Outcome}

_import_folders: Final[list[str]] = []
"""Where the file that this process has loaded finds the user's own modules."""


def load_system(path: Path, sha256: str = "") -> tuple[SystemFile, type[System]]:
    """Run the file in its folder, and return its subclass of `System`. Raises `InputError`.

    This changes the working directory, so only a child process calls it. With `sha256`, the file
    must not have changed.
    """
    source = read_text(path)
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    if sha256 not in ("", digest):
        raise InputError(f"{path}: the file has changed since the run began")
    # The file may share a module with a locustfile. Locust's patches would hang this process.
    os.environ["LOCUST_SKIP_MONKEY_PATCH"] = "1"
    # Last, so that a file that is named after its client library can still import that library.
    _import_folders[:] = list_import_folders(path)
    allow_imports(_import_folders, before_libraries=False)
    os.chdir(path.parent)
    module = sys.modules[_MODULE] = ModuleType(_MODULE)
    module.__file__ = str(path)
    with running_user_code(path, "loading the file"):
        exec(compile(source, path, "exec", dont_inherit=True), vars(module))
    with naming(path):
        system = _find_class(module)
        if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("threading"):
            raise InputError(
                "it has let gevent patch the standard library, which would stop the terminals; "
                "do not import a module that calls gevent.monkey.patch_all()"
            )
        return read_declarations(system, path, digest), system


def _find_class(module: ModuleType) -> type[System]:
    """Return the one subclass of `System` that the file defines and does not extend."""
    classes = [value for value in vars(module).values() if isinstance(value, type)]
    defined = {kind for kind in classes if issubclass(kind, System) and kind.__module__ == _MODULE}
    leaves = [kind for kind in defined if defined.isdisjoint(kind.__subclasses__())]
    if not leaves and "locust" in sys.modules:
        raise InputError(
            "this is a load scenario, not a system file. "
            f"To check and run it: kessai load -f {shlex.quote(str(module.__file__))}"
        )
    if len(leaves) != 1:
        found = ", ".join(sorted(kind.__name__ for kind in leaves)) or "none"
        problem = f"expected one subclass of kessai.System; found {found}"
        for base in (WithAccounts, WithPreparation, WithTotals):
            if base.__subclasses__() and not leaves:
                raise InputError(f"{problem}. Write both base classes: (System, {base.__name__})")
        raise InputError(problem)
    return leaves[0]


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
    while not isinstance(returned, Outcome) and hasattr(type(returned), "__await__"):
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
            raise InputError(f"{path}: {method} {MIXED}")
        wrong = returned.outcome if isinstance(returned, Reply) else returned
        raise InputError(
            f"{path}: {method} returned {describe_type(wrong)}; "
            "return Outcome.APPROVED, Outcome.DECLINED or Outcome.UNKNOWN, or a Reply with one"
        )
    reference = to_reference(returned.reference)
    # Cutting it short could make two references one, and would break a refund.
    if reference is None or len(reference) > _MAX_REFERENCE_LENGTH or not is_one_line(reference):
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


def is_one_line(text: str) -> bool:
    """Whether text has only printable characters and spaces, such as the full-width one."""
    return text.isprintable() or all(
        character.isprintable() or unicodedata.category(character) == "Zs" for character in text
    )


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
        if hidden := _find_hidden_neighbour(path, problem):
            message += f"; another module is called {hidden.stem}, so rename {hidden.name}"
        elif isinstance(problem, ModuleNotFoundError):
            message += (
                "; if that module is your own, run Kessai in the folder that contains it, or add "
                "that folder to PYTHONPATH; otherwise install the library with: "
                f"{install_command('PACKAGE')}"
            )
        raise UserCodeFailed(message) from None


def _find_hidden_neighbour(path: Path, problem: BaseException) -> Path | None:
    """Return the user's file or package that a failed import or lookup has missed."""
    name = problem.name if isinstance(problem, ImportError) else None
    if isinstance(problem, AttributeError) and isinstance(problem.obj, ModuleType):
        name = problem.obj.__name__
    package = (name or "").partition(".")[0]
    imported = getattr(sys.modules.get(package), "__file__", None)
    candidates = (
        Path(folder, entry) for folder in _import_folders for entry in (f"{package}.py", package)
    )
    neighbour = next((each for each in candidates if each.exists()), path)
    if not imported or neighbour == path or Path(imported).is_relative_to(neighbour):
        return None
    return neighbour


def _find_line(path: Path, problem: BaseException) -> str:
    """Return a colon and the last line of the file that led to an exception, or ""."""
    if isinstance(problem, SyntaxError) and problem.filename == str(path):
        return f":{problem.lineno}"
    frames = traceback.walk_tb(problem.__traceback__)
    lines = [line for frame, line in frames if frame.f_code.co_filename == str(path)]
    return f":{lines[-1]}" if lines else ""

"""Reads and checks what a user's subclass of `System` declares.

`retries` and `connection` are declared in the class statement, where they cannot collide with an
attribute of the user's. Files of 0.6.0 have them as attributes, and files of 0.5.0 may have such
attributes for their own use. So an attribute that the class itself reads is left to it, and
`SystemFile.ignored` then says so.
"""

import ast
import inspect
import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from deploy.inputs.values import InputError, did_you_mean
from kessai_client.system import Commands, System, WithAccounts, WithPreparation, WithTotals
from loadtest.evidence.charges import SystemFile

MIXED: Final = "is asynchronous in a blocking class; remove `async`, or make pay an `async def`"

_POLICIES: Final = ("retry", "reverse", "give up")
_OWNERS: Final = ("pool", "terminal")
_MAX_NAME_LENGTH: Final = 64
_MAX_SECONDS: Final = 3_600
_MAX_RETRIES: Final = 100
_OPTIONAL_METHODS: Final = ("refund", "authorise", "capture")
_BASE_METHODS: Final[dict[type, dict[str, tuple[str, ...]]]] = {
    WithAccounts: {"open_account": ("account", "balance"), "balance": ("account",)},
    WithTotals: {"totals": ()},
    WithPreparation: {"prepare": ("payment",)},
}
_OWN_INSTANCE: Final = frozenset({"self", "cls", "type(self)", "self.__class__"})


def read_declarations(system: type[System], path: Path, sha256: str) -> SystemFile:
    """Return what the class in the file at `path` declares. Raises `InputError`."""
    _check_methods(system)
    _check_bases(system)
    _check_faults(system.faults)
    _check_spelling(system)
    members = _Members(system)
    has_charges = callable(system.charges) and system.charges is not System.charges
    looks_up = members.read_look_up(has_charges=has_charges)
    return SystemFile(
        name=_check_name(system.name or path.stem),
        path=str(path),
        sha256=sha256,
        on_unknown=system.on_unknown,
        timeout_s=_check_seconds("timeout_s", system.timeout_s),
        settle_s=_check_seconds("settle_s", system.settle_s, may_be_zero=True),
        recover_s=_check_seconds("recover_s", system.recover_s),
        can_list=has_charges or looks_up,
        looks_up=looks_up,
        connection=members.read_connection(),
        retries=members.read_retries(),
        methods=members.read_methods(),
        ignored=tuple(members.ignored),
        has_accounts=issubclass(system, WithAccounts),
        has_totals=issubclass(system, WithTotals),
        prepares=issubclass(system, WithPreparation),
    )


class _Members:
    """Reads the optional members. `ignored` has a sentence for each one that a run will not use."""

    def __init__(self, system: type[System]) -> None:
        self._system = system
        self._keywords = system.__class_keywords__
        self.ignored: list[str] = []

    def read_methods(self) -> tuple[str, ...]:
        """Return the optional methods that send a payment."""
        methods = tuple(filter(self.has_method, _OPTIONAL_METHODS))
        if "authorize" in vars(self._system) and "authorise" not in methods:
            self._ignore("authorize", "Kessai calls that method `authorise`")
        return methods

    def has_method(self, name: str) -> bool:
        """Whether the class has this method for Kessai. An SDK's would get real payments."""
        system = self._system
        if not callable(getattr(system, name, None)):
            return False
        owner = next((base for base in system.__mro__ if name in vars(base)), object)
        if issubclass(owner, System) or getattr(owner, "pay", None) is system.pay:
            return True
        self._ignore(
            name, f"it is inherited from {owner.__name__}; define it in your class to use it"
        )
        return False

    def read_look_up(self, *, has_charges: bool) -> bool:
        """Return whether the charges are listed with `look_up`."""
        if not self.has_method("look_up"):
            return False
        if has_charges:
            self._ignore("look_up", "the class also has `charges`")
        elif _uses_itself(self._system, "look_up"):
            self._ignore(
                "look_up",
                "the class calls it itself; if it is meant for Kessai, let both call a helper",
            )
        else:
            return True
        return False

    def read_connection(self) -> Literal["pool", "terminal"]:
        """Return who owns an instance. Raises `InputError`."""
        value = self._keywords.get("connection", getattr(self._system, "connection", None))
        if isinstance(value, str) and value in _OWNERS:
            return "terminal" if value == "terminal" else "pool"
        expected = 'expected "pool" or "terminal"'
        # A longer text may be a connection string, which can hold a password.
        is_word = isinstance(value, str) and len(value) <= len("per_terminals")
        hint = did_you_mean(str(value), _OWNERS) if is_word else ""
        if "connection" in self._keywords:
            raise InputError(f"connection: {expected}{hint}")
        if isinstance(value, str):
            if hint and not _uses_itself(self._system, "connection"):
                raise InputError(f"connection: {expected}{hint}")
            self._ignore("connection", f"Kessai {expected}; the terminals share a pool")
        return "pool"

    def read_retries(self) -> int:
        """Return how often a terminal retries a sale. Raises `InputError`."""
        system = self._system
        value = self._keywords.get("retries", getattr(system, "retries", None))
        is_attribute = "retries" not in self._keywords
        if is_attribute and not isinstance(value, int | float | str):  # such as a library's policy
            return 0
        if system.on_unknown == "retry":
            self._ignore("retries", 'terminals that "retry" go on until they have an answer')
        elif is_attribute and _uses_itself(system, "retries"):
            self._ignore(
                "retries",
                "the class uses that attribute itself, so no sale is retried; if your terminals "
                f"do retry, write `class {system.__name__}(System, retries=N)`",
            )
        elif type(value) is int and 0 <= value <= _MAX_RETRIES:
            return value
        else:
            raise InputError(f"retries: expected a whole number from 0 to {_MAX_RETRIES}")
        return 0

    def _ignore(self, name: str, reason: str) -> None:
        self.ignored.append(f"`{name}` is ignored, because {reason}")


def _uses_itself(system: type[System], name: str) -> bool:
    """Whether the class or a base refers to its own attribute, as in `self.retries`."""
    # A method may be defined outside its class, as a decorator's wrapper is.
    methods = (each for base in system.__mro__ for each in vars(base).values())
    classes = {f"{each.__code__.co_name}()" for each in methods if inspect.isfunction(each)}
    classes.update(base.__name__ for base in system.__mro__)
    for base in system.__mro__:
        with suppress(OSError, SyntaxError, TypeError, ValueError):  # a base may have no source
            tree = ast.parse(Path(inspect.getfile(base)).read_bytes())
            if not classes.isdisjoint(_list_owners(tree, name)):
                return True
    return False


def _list_owners(node: ast.AST, name: str, within: str = "") -> Iterator[str]:
    """Yield the owner in each use of an attribute, with `self` replaced by its scope."""
    if isinstance(node, ast.Attribute) and node.attr == name:
        owner = ast.unparse(node.value)
        yield within if owner in _OWN_INSTANCE else owner
    if isinstance(node, ast.ClassDef):
        within = node.name
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not within.isidentifier():
        within = f"{node.name}()"
    for child in ast.iter_child_nodes(node):
        yield from _list_owners(child, name, within)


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
    for name in ("reverse", "close", *(["prepare"] if issubclass(system, WithPreparation) else [])):
        if inspect.iscoroutinefunction(getattr(system, name, None)):
            raise InputError(f"{name} {MIXED}")


def _check_bases(system: type[System]) -> None:
    """Raise `InputError` unless the class has the methods of its optional base classes."""
    for base, methods in _BASE_METHODS.items():
        for name, parameters in methods.items():
            if issubclass(system, base) and not callable(getattr(system, name, None)):
                signature = ", ".join(("self", *parameters))
                raise InputError(f"{base.__name__} needs a method {name}({signature})")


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

"""Builds adapters that accept the released names of arguments, attributes and methods."""

import dataclasses
import functools
import inspect
from collections.abc import Callable
from operator import attrgetter
from typing import Any


def old_function(function: Callable[..., Any], /, **new_names: str) -> Any:
    """Wrap `function` so that it also accepts its former keyword names (old="new")."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        """Call the function with old keyword names translated to the current ones."""
        renamed = {new: kwargs.pop(old) for old, new in new_names.items() if old in kwargs}
        return function(*args, **kwargs | renamed)

    old_names = {new: old for old, new in new_names.items()}
    parameters = inspect.signature(function).parameters
    vars(wrapper)["__signature__"] = inspect.Signature(
        [each.replace(name=old_names.get(name, name)) for name, each in parameters.items()]
    )
    return wrapper


def old_class(current: Any, /, **new_names: str) -> Any:
    """Return a compatibility subclass that also accepts former member names (old="new").

    `current` gains the old attributes too, and its instances count as instances of the subclass,
    because old programs also receive objects that current code has created.
    """
    for old, new in new_names.items():
        member = vars(current).get(new)
        if inspect.isfunction(member):
            setattr(current, old, old_function(member, **new_names))
        else:
            setattr(current, old, member or _alias(new))

    class Meta(type):
        def __instancecheck__(cls, instance: object) -> bool:
            """Accept instances of the current class as instances of its old alias."""
            return type.__instancecheck__(current if cls is released else cls, instance)

    def forward_overrides(cls: type) -> None:
        """Make a subclass's overrides of old method names override the current ones too."""
        for base in reversed(cls.__mro__[: cls.__mro__.index(released)]):
            for old in new_names.keys() & vars(base).keys():
                setattr(cls, new_names[old], vars(base)[old])

    def equals(self: Any, other: Any) -> bool:
        """Compare by field values, so that old and current instances can be equal."""
        return isinstance(other, current) and dataclasses.astuple(self) == dataclasses.astuple(
            other
        )

    members = {
        name: old_function(member, **new_names)
        for name, member in vars(current).items()
        if inspect.isfunction(member) and (name == "__init__" or not name.startswith("_"))
    }
    members["__init_subclass__"] = forward_overrides
    if hasattr(current, "__dataclass_fields__"):
        members |= {"__eq__": equals, "__hash__": current.__hash__}
    released = Meta(current.__name__, (current,), members)
    return released


def name_classes(namespace: dict[str, Any]) -> None:
    """Name each compatibility alias class after its module variable, for pickle and repr."""
    for name, value in namespace.items():
        if type(value).__module__ == __name__:
            value.__name__ = value.__qualname__ = name
            value.__module__ = namespace["__name__"]


def _alias(name: str) -> property:
    """Return a property that reads and writes the attribute `name`."""
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))

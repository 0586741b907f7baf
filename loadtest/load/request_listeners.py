"""Lets a listener take only some arguments of an event, so that the event can gain new ones."""

import inspect
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class _Listener:
    """Calls `handler` with the arguments that it `names`."""

    handler: Callable[..., object]
    names: Collection[str]

    def __call__(self, **arguments: object) -> None:
        self.handler(**{name: value for name, value in arguments.items() if name in self.names})

    def __eq__(self, other: object) -> bool:
        return self.handler == other  # so that `remove_listener` finds it


def pass_only_named_arguments(hook: Any) -> None:
    """Adapt every listener without `**kwargs` that is added to a Locust event from now on."""
    add = hook.add_listener

    def add_listener(handler: Callable[..., object]) -> Callable[..., object]:
        """Add a listener, and return it as a decorator does."""
        try:
            parameters = inspect.signature(handler).parameters
            takes_all = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
        except ValueError:  # a built-in function may have no signature
            takes_all = True
        add(handler if takes_all else _Listener(handler, parameters))
        return handler

    hook.add_listener = add_listener

"""Refuses the parts of a locustfile that cannot work on a schedule, before any request is sent.

Import it only after Locust's patches are turned off. Every refusal is a `ScenarioError`.
"""

import ast
from collections.abc import Iterable
from types import ModuleType
from typing import Any, Final, NoReturn

from locust.util.load_locustfile import is_shape_class, is_user_class

from loadtest.load.plan import ScenarioFile
from loadtest.load.scenario.failures import ScenarioError

NO_SHAPE: Final = "a LoadTestShape is not supported; use --profile or --rate-table"


def find_user_classes(module: ModuleType, file: ScenarioFile) -> list[Any]:
    """Return the user classes that Locust would run."""
    for shape in filter(is_shape_class, vars(module).values()):
        _refuse_class(file, shape, NO_SHAPE)
    classes = list(dict.fromkeys(filter(is_user_class, vars(module).values())))
    if not classes:
        raise ScenarioError(
            f"{file.path}: expected a subclass of loadtest.load.locustfile.Terminal"
        )
    return classes


def check_user_classes(classes: Iterable[Any], file: ScenarioFile) -> None:
    """Refuse a class that cannot send requests."""
    for user_class in classes:
        name = user_class.__name__
        if not hasattr(user_class, "run_on_schedule"):
            _refuse_class(file, user_class, f"{name} is not a subclass of Terminal")
        if not user_class.tasks:
            advice = "for a base class, set abstract = True"
            _refuse_class(file, user_class, f"{name} has no @task to run; {advice}")


def _refuse_class(file: ScenarioFile, refused: type, reason: str) -> NoReturn:
    """Raise the error for a class, at the line that defines or imports it."""
    lines = (
        f":{node.lineno}"
        for node in ast.walk(ast.parse(file.source))
        if isinstance(node, ast.ClassDef | ast.alias) and node.name == refused.__name__
    )
    raise ScenarioError(f"{file.path}{next(lines, '')}: {reason}")

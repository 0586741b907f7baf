"""The files of published results, which ship with Kessai.

Each is a review's results.json with one run per line, and with each topology stored only once.
"""

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.atomic_files import write_atomically
from loadtest.drills.definition.built_in_topologies import is_unchanged_built_in
from loadtest.review.observations import Run
from loadtest.review.plan import DEFAULT_RATE, Plan, ReviewError
from loadtest.review.summary import left_out

PATH: Final = Path(__file__).with_suffix(".json")
ACQUIRERS: Final = PATH.with_stem("published_acquirers")
SIZES: Final = PATH.with_stem("published_sizes")
"""These two have a few scenarios with acquirers, and with five nodes or PostgreSQL."""
PEAK: Final = PATH.with_stem("published_peak")
"""A few scenarios at more than the default rate. The file exists only once they are measured."""

_OMITTED: Final = ("topology", "evidence", "seal")  # the evidence does not ship
_EXACT: Final = ("rate", "latency_rate", "actual_rate")  # these must still match the plan's
_FOLDERS: Final = re.compile(r"(?<![\w:/])/(?:[\w.-]+/)+")


def load(path: Path | None = None) -> tuple[Plan, list[Run]]:
    """Read the plan and runs of the main published review, or of the one at `path`."""
    document = msgspec.json.decode((path or PATH).read_bytes())
    runs = [run | {"topology": document["topologies"][run["name"]]} for run in document["runs"]]
    return msgspec.convert(document["plan"], Plan), msgspec.convert(runs, list[Run])


def choose_path(plan: Plan) -> Path:
    """Return the file in which a review is published."""
    if plan.has_acquirers:
        return ACQUIRERS
    if any(each.postgres for each in plan.topologies.values()):
        return SIZES
    return PEAK if plan.rate > DEFAULT_RATE and left_out(plan) else PATH


def check_publishable(plan: Plan) -> None:
    """Raise `ReviewError` unless a plan covers the worst case, and every user can repeat it."""
    if plan.earlier_procedure:
        raise ReviewError("--write cannot publish an earlier release's review; use a new --out")
    if not all(map(is_unchanged_built_in, plan.sources.values())):
        raise ReviewError("--write publishes only built-in topologies")
    if choose_path(plan) == PATH and (names := ", ".join(left_out(plan))):
        raise ReviewError(
            f"--write publishes the worst case, so it needs --scenario all; missing: {names}"
        )


def save(plan: Plan, runs: Sequence[Run]) -> None:
    """Replace the published results with the first `plan.repeat` runs of each scenario."""
    runs = [run for run in plan.current(runs) if run.seed <= plan.repeat]
    topologies = (f"{_encode(name)}:{_encode(e)}" for name, e in plan.all_topologies().items())
    document = (
        f'{{"plan":{_encode(plan)},\n'
        f'"topologies":{{{_one_per_line(topologies)}}},\n'
        f'"runs":[{_one_per_line(map(_encode_run, runs))}]}}\n'
    )
    write_atomically(choose_path(plan), document.encode())


def _encode_run(run: Run) -> str:
    """Encode a run to three decimals, without its topology and the paths of its machine."""
    text = _FOLDERS.sub("", _encode(run))
    fields = json.loads(text, parse_float=lambda number: round(float(number), 3))
    fields |= {name: getattr(run, name) for name in _EXACT}
    return _encode({key: value for key, value in fields.items() if key not in _OMITTED})


def _encode(value: object) -> str:
    """Encode a value as one line of JSON."""
    return msgspec.json.encode(value).decode()


def _one_per_line(items: Iterable[str]) -> str:
    """Join the items of a JSON array or object."""
    return "\n" + ",\n".join(items) + "\n"

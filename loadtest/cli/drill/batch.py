"""Runs several drills in sequence.

A drill on a temporary cluster gets its own `kessai drill run` process, because a process that has
entered network namespaces or a private Docker engine cannot leave them.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import click

from deploy.cli.json_output import print_result, progress_printer
from deploy.cli.language import tr
from deploy.state import PROJECT
from deploy.topology import find as find_topology
from loadtest.cli.drill.exit_status import NotRunError, as_not_run
from loadtest.cli.verdict_status import EXIT_CODES, NOT_RUN, junit_option
from loadtest.drills.definition.drill import DrillError, catalogue, find, path_of
lazy from deploy.packages import add_extra
lazy from loadtest.reports.junit import junit_xml

COMMAND: Final = (sys.executable, str(PROJECT / "kessai.py"), "drill", "run", "--json")


def runnable_drills(topology: str) -> Iterator[str]:
    """The names of the built-in drills, except those that cannot run on `topology`."""
    if not topology:
        add_extra("postgres")
    has_postgres = find_topology(topology).postgres if topology else find_spec("psycopg")
    for drill in catalogue():
        reason = ""
        if find_topology(drill.topology).postgres and not has_postgres:
            reason = "it needs the PostgreSQL engine"
        elif topology:
            try:
                find(drill.name, topology)
            except DrillError as problem:
                reason = str(problem).removeprefix(f"{path_of(drill.name)}: ")
        if reason:
            click.echo(f"skipping {drill.name}: {reason}", err=True)
        else:
            yield drill.name


def _unfinished_junit_xml(context: click.Context) -> str:
    """Build the JUnit XML that stands for a drill until it has a result."""
    name = " ".join(context.command_path.split()[-2:])
    return junit_xml([{"drill": name, **_not_run("did not start or finish; see its output")}])


drill_junit_option: Final = junit_option(_unfinished_junit_xml)


def write_junit(path: Path, runs_json: bytes, elapsed_s: float) -> None:
    """Convert one drill's JSON result to JUnit XML, and write it to `path`."""
    document = {**json.loads(runs_json), "elapsed_s": elapsed_s}
    path.write_text(junit_xml([document]), encoding="utf-8")


def run_batch(
    drills: Mapping[str, str],
    run_one: Callable[[str], dict[str, Any]],
    junit: Path | None,
    *,
    as_json: bool,
    describe_obstacle: Callable[[], str] = lambda: "",
) -> int:
    """Run each drill, print a summary, and return the exit status.

    `run_one` takes a drill's argument, and returns its JSON result. The batch ends as soon as
    `describe_obstacle` gives a reason.
    `junit` is rewritten before each drill, so it is complete even if the batch is killed.
    """
    log = progress_printer(as_json)
    results = [{"drill": name, **_not_run("interrupted")} for name in drills.values()]

    def save() -> None:
        """Write the results so far to the JUnit file, if one was requested."""
        if junit:
            junit.write_text(junit_xml(results), encoding="utf-8")

    for index, (argument, name) in enumerate(drills.items()):
        save()
        log(f"\ndrill {index + 1} of {len(drills)}: {name}")
        started_s = time.monotonic()
        try:
            with as_not_run():
                document = run_one(argument)
        except NotRunError as problem:
            click.echo(f"Error: {problem.message}", err=True)
            document = _not_run(problem.message)
        results[index] = {"drill": name, "elapsed_s": time.monotonic() - started_s, **document}
        if obstacle := describe_obstacle():
            for result in results[index + 1 :]:
                result.update(_not_run(f"{name} {obstacle}"))
            break
    save()
    rulings = [result["ruling"] for result in results]
    ruling = next(each for each in EXIT_CODES if each in rulings)
    print_result(
        as_json,
        {"ruling": ruling, "drills": results},
        "",
        *(f"{result['ruling'].upper():13} {result['drill']}" for result in results),
        f"{rulings.count('pass')} of {len(results)} passed" + (f"; wrote {junit}" if junit else ""),
    )
    return EXIT_CODES[ruling]


def in_child_process(options: Sequence[str]) -> Callable[[str], dict[str, Any]]:
    """Return a function that runs one drill of a batch in a child process, with these options."""
    return lambda argument: _run_child([*options, "--", argument])


def _run_child(arguments: Sequence[str]) -> dict[str, Any]:
    """Run one drill in a child process, and return its JSON result."""
    # If this process is killed, its child must heal and stop too, and not go on injecting faults.
    command = [
        "setpriv",
        "--pdeathsig",
        "TERM",
        "--",
        *COMMAND,
        f"--lang={tr('en', 'ja')}",
        *arguments,
    ]
    # In its own session: a second signal, from the terminal, would interrupt its cleanup.
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as child:
        try:
            output, _ = child.communicate()
        except KeyboardInterrupt:
            child.terminate()
            child.communicate()
            raise
    try:
        return {"ruling": NOT_RUN, **json.loads(output)}
    except ValueError:
        return _not_run(f"the drill exited with status {child.returncode} and no result")


def _not_run(message: str) -> dict[str, Any]:
    """Build the JSON result of a drill that did not run."""
    return {"ruling": NOT_RUN, "error": {"message": message, "exit_code": EXIT_CODES[NOT_RUN]}}

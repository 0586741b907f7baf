"""Runs seeds in virtual time, each in a process of its own, and prints a line of JSON for each."""

import argparse
import importlib
import json
import logging
import os
import tempfile
import traceback
from dataclasses import replace
from pathlib import Path

import pytest

from tests.loadtest.own_system.shop import Shop
from tests.loadtest.own_system.truth import one_process
from tests.loadtest.own_system.truth.cases import WITH_COMMANDS, draw_case
from tests.loadtest.own_system.truth.commands import run_case
from tests.loadtest.own_system.truth.model import Model
from tests.loadtest.own_system.truth.properties import Judge, rule_without_error_limit
from tests.loadtest.own_system.truth.scripts import SCRIPTS
from tests.loadtest.own_system.truth.shortcuts import SHORTCUTS


def judge_case(case, folder, restore):
    model, shop, patch = Model(case), Shop(folder), pytest.MonkeyPatch()
    judge = Judge(model)
    one_process.install(model, patch)
    if restore:
        restore(patch)
    try:
        result = run_case(case, shop, shop.run)
        ruling, violations = result["ruling"], list(judge.list_violations(result))
        if case.run in WITH_COMMANDS and not case.script:
            ruling = rule_without_error_limit(result)
        checks = result.get("measured_checks", ())
        missed = [check["metric"] for check in checks if check["status"] == "missed"]
    except Exception:
        ruling, violations, missed = "error", [traceback.format_exc()], []
    return {
        "seed": case.seed,
        "sound": judge.is_sound,
        "ruling": ruling,
        "violations": violations,
        "missed": missed,
        "held_s": model.held_s,
    }


def run_in_child(case, keep, restore=None):
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(keep or scratch).absolute() / str(case.seed)
        folder.mkdir(parents=True)
        if (child := os.fork()) == 0:
            line = judge_case(case, folder, restore) | {"case": str(case)}
            os.write(1, json.dumps(line).encode() + b"\n")
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("end", type=int, nargs="?")
    parser.add_argument("--keep", help="a folder for each seed's files, output and evidence")
    parser.add_argument("--shortcut", choices=SHORTCUTS, help="run its case without and with it")
    parser.add_argument("--scripts", action="store_true", help="run the cases with written steps")
    options = parser.parse_args()
    logging.getLogger("asyncio").disabled = True  # a job's process would end with its tasks
    for name in ("drill.commands", "load", "report", "later_listing"):  # once for all children
        importlib.import_module(f"loadtest.cli.{name}")
    for seed in range(options.first, options.end or options.first + 1):
        if options.shortcut:
            create_case, restore = SHORTCUTS[options.shortcut]
            run_in_child(create_case(seed), None)
            run_in_child(create_case(seed), options.keep, restore)
        elif options.scripts:
            for case in SCRIPTS.values():
                run_in_child(replace(case, seed=seed), None)
        else:
            run_in_child(draw_case(seed), options.keep)


if __name__ == "__main__":
    main()

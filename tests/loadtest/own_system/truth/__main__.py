"""Runs seeds in virtual time, each in a process of its own, and prints a line of JSON for each."""

import argparse
import importlib
import json
import logging
import os
import tempfile
import traceback
from pathlib import Path

import pytest

from tests.loadtest.own_system.shop import Shop
from tests.loadtest.own_system.truth import one_process
from tests.loadtest.own_system.truth.cases import draw_case
from tests.loadtest.own_system.truth.commands import run_case
from tests.loadtest.own_system.truth.model import Model
from tests.loadtest.own_system.truth.properties import Judge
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
    except Exception:
        ruling, violations = "error", [traceback.format_exc()]
    return {"seed": case.seed, "sound": judge.is_sound, "ruling": ruling, "violations": violations}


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
    options = parser.parse_args()
    logging.getLogger("asyncio").disabled = True  # a job's process would end with its tasks
    for name in ("drill.commands", "load", "report", "later_listing"):  # once for all children
        importlib.import_module(f"loadtest.cli.{name}")
    for seed in range(options.first, options.end or options.first + 1):
        if options.shortcut:
            create_case, restore = SHORTCUTS[options.shortcut]
            run_in_child(create_case(seed), None)
            run_in_child(create_case(seed), options.keep, restore)
        else:
            run_in_child(draw_case(seed), options.keep)


if __name__ == "__main__":
    main()

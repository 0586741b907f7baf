"""Drills take a site's plain name, and an error suggests only what would be accepted."""

import random
import re

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from deploy.clusters import roles
from deploy.inputs.values import InputError
from deploy.topology import find
from kessai import main
from loadtest.drills.attached.preflight import _assumes_configured_site
from loadtest.drills.definition.aliases import parse_step_name
from loadtest.drills.definition.drill import STEPS
from loadtest.drills.faults import FAULTS
from loadtest.drills.faults.planned import Switch
from loadtest.drills.faults.process import Kill
from loadtest.drills.steps.repair import Heal
from loadtest.drills.steps.replication import Await
from loadtest.drills.steps.support import explain_unsupported

TOPOLOGIES = ["renewed-acquirers", "legacy-2node", "one-site-3node"]
TARGETS = ["b", "cb", "site:b", "leader", "standby-site", "switch-2", "acquirer", "between-sites"]
KINDS = [kind for tag, kind in sorted(FAULTS.items()) if tag != "command"]
REQUIRED_KEYS = {"delay_ms": 10, "share": 0.5, "cores": 0.5, "offset_s": 5, "others": "peers"}


def list_suggestions(error):
    found = re.search(r"; (?:did you mean|available:|expected) (.*)", error)
    return re.findall(r"[\w:/-]+", found[1]) if found and found[1] != "none" else []


@pytest.mark.parametrize("site", ["b", "site:b"])
def test_site_is_accepted_with_and_without_its_prefix(site):
    topology = find("renewed-3node")
    for step in (Switch(site), Kill(site), Heal(target=site), Await(active=site)):
        assert not explain_unsupported(step, topology)
    assert roles.find([site], roles.RoleSnapshot(topology)) == ("site:b",)


@pytest.mark.parametrize("name", TOPOLOGIES)
@pytest.mark.parametrize("count", [3, pytest.param(len(KINDS), marks=pytest.mark.soak)])
def test_every_suggested_target_is_accepted(name, count):
    topology, rng, checked = find(name), random.Random(name), 0
    for kind in rng.sample(KINDS, count):
        keys = {key: REQUIRED_KEYS[key] for key in kind.__struct_fields__ if key in REQUIRED_KEYS}
        for target in ("zzzz", *rng.sample(TARGETS, 2)):
            at = rng.randrange(len(target) + 1)
            fault = kind(f"{target[:at]}x{target[at:]}", **keys)
            error = explain_unsupported(fault, topology)
            assert error
            for suggestion in list_suggestions(error):
                assert not explain_unsupported(replace(fault, target=suggestion), topology), error
                checked += 1
    assert checked


@pytest.mark.parametrize("name", ["renewed-3node", "one-site-3node"])
@pytest.mark.parametrize(("step", "key"), [(Switch, "target"), (Await, "active")])
def test_every_suggested_site_is_accepted(name, step, key):
    topology = find(name)
    error = explain_unsupported(step(**{key: "active-site"}), topology)
    assert error
    for suggestion in list_suggestions(error):
        assert not explain_unsupported(step(**{key: suggestion}), topology), error


@pytest.mark.parametrize(("guess", "step"), [("wait", "hold"), ("Sleep", "hold"), ("kil", "kill")])
def test_unknown_step_suggests_what_was_meant(guess, step):
    with pytest.raises(InputError, match=f"did you mean .{step}."):
        parse_step_name(guess, [*STEPS, *FAULTS])


@pytest.mark.parametrize(("typed", "has_suggestion"), [("--rat", True), ("--awa", False)])
def test_load_suggests_only_options_in_its_help(typed, has_suggestion):
    shown = CliRunner().invoke(main, ["load", "--help"]).output
    error = CliRunner().invoke(main, ["load", typed]).output
    suggested = re.findall(r"--[\w-]+", error.partition("Did you mean")[2])
    assert suggested or not has_suggestion
    assert set(suggested) <= set(re.findall(r"--[\w-]+", shown))


@pytest.mark.parametrize(
    ("site", "is_named"), [("b", True), ("site:b", True), ("initial-standby-site", False)]
)
def test_preflight_on_hosts_recognises_both_spellings_of_a_site(site, is_named):
    assert _assumes_configured_site(Await(active=site), find("renewed-3node")) is is_named

"""Shortens a listing's waits, for tests whose system books at once. `truth` has the real ones."""

import pytest
from msgspec.structs import replace

from loadtest.own_system.books import system
from loadtest.own_system.books.system import OwnSystem

_send_again = OwnSystem.send_again


def _send_again_faster(self, chosen, plan, say):
    return _send_again(self, chosen, replace(plan, rate=max(plan.rate, 200)), say)


def shorten_waits(patch=None):
    patch = patch or pytest.MonkeyPatch()
    patch.setattr(system, "_QUIET_PERIOD_S", 1)
    patch.setattr(OwnSystem, "patience_s", 1)
    patch.setattr(OwnSystem, "send_again", _send_again_faster)

"""A law decides many times on the same runs, so what prices and targets cannot change is kept."""

import sys

import pytest
from msgspec.structs import replace

from loadtest.availability.estimate import estimate
from loadtest.review.completion import with_borrowed

_ESTIMATES, _SYSTEMS = {}, {}
_MAX_SYSTEMS = 3000


def estimate_once(name, topology, assumed, measured):
    key = (topology, repr((assumed.inputs(), measured)))
    if key not in _ESTIMATES:
        _ESTIMATES[key] = estimate(name, topology, assumed, measured)
    return replace(_ESTIMATES[key], name=name)


def borrow_once(review, name, topology=None):
    if (key := (id(review), name, topology)) not in _SYSTEMS:
        if len(_SYSTEMS) > _MAX_SYSTEMS:
            _SYSTEMS.clear()
        _SYSTEMS[key] = with_borrowed(review, name, topology), review  # which keeps its id in use
    return _SYSTEMS[key][0]


def remember(patch):
    patch.setattr("loadtest.review.changes._break_even", lambda *_: None)  # no law reads it
    for name, module in list(sys.modules.items()):
        for original, kept in ((estimate, estimate_once), (with_borrowed, borrow_once)):
            if name.startswith("loadtest.review.") and hasattr(module, original.__name__):
                patch.setattr(module, original.__name__, kept)


@pytest.fixture(scope="module", autouse=True)
def _remembered_models():
    with pytest.MonkeyPatch.context() as patch:
        remember(patch)
        yield

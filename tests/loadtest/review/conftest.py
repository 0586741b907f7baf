"""The review's tests share their Markov chains: a review builds dozens, and most tests the same."""

import pytest

from loadtest.availability.chain import Chain

_CHAINS = {}


def shared_chain(rules, values):
    # A chain does not read failover times. They are withheld, so that it fails if it ever does.
    rates = {key: values[key] for key in values if not key.startswith(("failover.", "silent."))}
    key = (type(rules), repr(rules.topology), *rates.items())
    if key not in _CHAINS:
        _CHAINS[key] = Chain(rules, rates)
    return _CHAINS[key]


@pytest.fixture(scope="module", autouse=True)
def _shared_chains():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("loadtest.availability.estimate.Chain", shared_chain)
        yield

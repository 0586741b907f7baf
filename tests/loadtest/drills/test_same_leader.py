"""The step `expect-same-leader`."""

from unittest.mock import Mock

import pytest

from loadtest.drills.steps.leadership import ExpectSameLeader
from loadtest.runs.watch import StepCheckFailed


def test_step_fails_only_after_an_election_even_of_the_same_node():
    context = Mock()
    context.observer.await_leader.side_effect = [Mock(node="b1", epoch=n) for n in (7, 7, 7, 9)]
    ExpectSameLeader(20)(context)
    context.load.hold.assert_called_once_with(20)
    with pytest.raises(StepCheckFailed, match="epoch 9"):
        ExpectSameLeader(20)(context)

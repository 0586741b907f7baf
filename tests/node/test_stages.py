"""Stage timing: how a node splits a payment's latency, and what it exports."""

import pytest

from kessai_wire.control_pb2 import NodeStatus
from node.metrics import Metrics
from node.stages import RECENT_BATCHES, BatchTiming, LogTimer, StageRecorder


class Leader:
    """A log timer with a manual clock, in milliseconds."""

    def __init__(self):
        self.now_ms = self.fsync_ms = 0.0
        self.metrics = Metrics(NodeStatus, lambda: (0, 0.0))
        self.recorder = StageRecorder("a1", self.metrics.stages)
        self.timer = LogTimer(self.recorder, lambda: self.fsync_ms / 1e3, lambda: self.now_ms / 1e3)

    def at(self, now_ms, fsync_ms):
        """Set the clock and the total fsync time, and return the log timer."""
        self.now_ms, self.fsync_ms = now_ms, fsync_ms
        return self.timer

    def stages(self, index, received_ms):
        """Record a reply for the entry `index`, and return its milliseconds by stage."""
        text = self.recorder.record_reply(index, received_ms / 1e3, self.now_ms / 1e3, True)
        node, *pairs = (each.split("=") for each in text.split(","))
        assert node == ["node", "a1"]
        return {name: float(value) for name, value in pairs}

    def sample(self, name, label):
        """Return the value of the only metric sample with this name and label value."""
        (value,) = (
            each.value
            for family in self.metrics.collect()
            for each in family.samples
            if each.name == name and label in each.labels.values()
        )
        return value


@pytest.fixture
def leader():
    return Leader()


def test_stage_timing_attributes_a_slow_disk_to_fsync(leader):
    leader.at(10, 0).on_proposed(1)
    leader.at(90, 79).advance(1, 0)
    leader.at(92, 79).advance(1, 1)
    leader.at(93, 79).on_applied(1, 1)
    expected = {"queue": 6, "commit": 82, "apply": 1, "fsync": 79, "replication": 2}
    assert leader.stages(1, received_ms=4) == expected


def test_stage_timer_blames_a_slow_link_on_replication_despite_later_fsyncs(leader):
    """A payment's latency breakdown shows a slow link as replication time, not disk time."""
    leader.at(0, 0).on_proposed(1)
    leader.at(3, 2).advance(1, 0)
    leader.at(100, 80).advance(9, 1)
    leader.at(101, 80).on_applied(1, 1)
    expected = {"queue": 0, "commit": 100, "apply": 1, "fsync": 2, "replication": 97}
    assert leader.stages(1, received_ms=0) == expected


def test_commit_before_the_leaders_first_write_is_attributed_to_replication(leader):
    leader.at(0, 0).on_proposed(1)
    leader.at(40, 100).advance(0, 1)  # a sync of an earlier entry has ended meanwhile
    leader.at(41, 100).on_applied(1, 1)
    expected = {"queue": 0, "commit": 40, "apply": 1, "fsync": 0, "replication": 40}
    assert leader.stages(1, received_ms=0) == expected


@pytest.mark.parametrize(
    ("disk_ms", "fsync", "replication"), [(100, 99, 0), (2, 2, 97)], ids=["slow-disk", "fast-disk"]
)
def test_commit_that_overtakes_the_leaders_write_is_split_by_its_last_fsync(
    leader, disk_ms, fsync, replication
):
    """Equally slow disks finish in any order. A writer that is merely late is not a slow disk."""
    leader.at(0, 0).on_proposed(1)
    leader.at(99, 0).advance(0, 1)
    leader.at(99, 0).on_applied(1, 1)
    leader.at(100, disk_ms).advance(1, 1)
    leader.at(200, disk_ms).on_proposed(2)
    leader.at(299, disk_ms).advance(1, 2)
    leader.at(300, disk_ms).on_applied(2, 1)
    expected = {"queue": 0, "commit": 99, "apply": 1, "fsync": fsync, "replication": replication}
    assert leader.stages(2, received_ms=200) == expected


def test_stage_timings_of_a_retry_in_flight_are_scaled_to_its_own_latency(leader):
    """A retry that joins a payment in flight reports only the stage times that it waited."""
    leader.at(0, 0).on_proposed(1)
    leader.at(80, 80).advance(1, 1)
    leader.at(100, 80).on_applied(1, 1)
    expected = {"queue": 0, "commit": 40, "apply": 10, "fsync": 40, "replication": 0}
    assert leader.stages(1, received_ms=50) == expected


def test_replayed_payment_reports_zero_commit_time(leader):
    """A retry that is answered from the stored receipt reports no commit time."""
    leader.at(0, 0).on_proposed(1)
    leader.at(100, 80).on_applied(1, 1)
    leader.at(203, 80)
    assert leader.stages(1, received_ms=200) == {"queue": 3, "commit": 0, "apply": 0}


def test_stage_timer_records_no_commit_time_after_a_step_down_or_on_a_follower(leader):
    leader.at(0, 0).on_proposed(1)
    leader.timer.clear()
    leader.at(5000, 0).on_applied(1, 3)
    leader.timer.on_applied(2, 3)
    assert leader.sample("kessai_stage_seconds_count", "commit") == 0


def test_stage_time_histograms_count_one_sample_per_payment_in_a_batch(leader):
    leader.at(0, 0).on_proposed(1)
    leader.at(4, 3).advance(1, 0)
    leader.at(10, 3).advance(1, 1)
    leader.at(11, 3).on_applied(1, 5)
    assert leader.recorder.record_reply(1, -0.002, 0.011, False) == ""
    assert leader.sample("kessai_stage_seconds_count", "commit") == 5
    assert leader.sample("kessai_stage_seconds_sum", "commit") == pytest.approx(0.05)
    assert leader.sample("kessai_stage_seconds_sum", "queue") == pytest.approx(0.002)
    assert leader.sample("kessai_stage_wait_seconds_sum", "replication") == pytest.approx(0.03)


def test_stage_recorder_keeps_only_recent_batches(leader):
    for index in range(RECENT_BATCHES + 1):
        leader.recorder.record_batch(index, 1, BatchTiming(0.002, 0.001, completed_at=1.0))
    leader.at(1000, 0)
    assert leader.stages(0, received_ms=990)["commit"] == 0
    assert leader.stages(1, received_ms=990) == {"queue": 7, "commit": 2, "apply": 1}

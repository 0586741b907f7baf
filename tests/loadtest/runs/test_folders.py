import datetime

from loadtest.runs.folders import create_evidence_folder, reserve_cluster_folder


def test_cluster_folder_is_reused_only_after_its_run(tmp_path):
    usual = tmp_path / "runs" / "drill"
    with reserve_cluster_folder(usual) as first, reserve_cluster_folder(usual) as second:
        assert (first.name, second.name) == ("drill", "drill-2")
    with reserve_cluster_folder(usual) as later:
        assert later == usual


def test_runs_that_start_in_one_second_have_separate_evidence(tmp_path):
    started = datetime.datetime(2026, 1, 2, 3, 4, 59)
    names = [create_evidence_folder(tmp_path, started, "demo").name for _ in range(2)]
    assert names == ["20260102-030459-demo", "20260102-030500-demo"]

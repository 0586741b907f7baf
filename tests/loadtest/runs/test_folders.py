import datetime

from loadtest.runs.folders import create_evidence_folder, link_cluster, reserve_cluster_folder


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


def test_a_run_is_listed_among_the_clusters_only_while_it_lasts(tmp_path):
    link = tmp_path / "clusters" / "drill"
    with reserve_cluster_folder(tmp_path / "drill") as folder:
        for _ in range(2):
            with link_cluster(folder, link.parent) as is_linked:
                assert is_linked
                assert link.samefile(folder)
            assert not link.exists()
            link.symlink_to(folder)  # as after a killed run


def test_a_run_leaves_a_cluster_of_the_same_name_alone(tmp_path):
    (own := tmp_path / "clusters" / "drill").mkdir(parents=True)
    with link_cluster(tmp_path / "drill", own.parent) as is_linked:
        assert not is_linked
    assert own.is_dir()

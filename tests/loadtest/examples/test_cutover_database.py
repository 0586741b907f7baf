"""The steps of the cutover example, on its real databases."""

import pytest

from loadtest.examples.cutover.database import Database
from tests.loadtest.examples.copies import Copy
from tests.waiting import LIMIT_S, until


@pytest.mark.soak
def test_another_replica_that_has_caught_up_does_not_stand_in_for_the_follower(
    tmp_path, monkeypatch
):
    copy = Copy("cutover", tmp_path / "cutover")
    with copy.up(), monkeypatch.context() as patch:
        patch.chdir(copy.folder)
        old, new = Database("old"), Database("new")
        old.run("CREATE PUBLICATION audit")
        new.run("CREATE SUBSCRIPTION other CONNECTION {} PUBLICATION audit", old.dsn("postgres"))
        new.run("ALTER SUBSCRIPTION follower DISABLE")
        until(lambda: old.run("SELECT application_name FROM pg_stat_replication") == ["other"])
        assert not old.is_copied()
        new.run("ALTER SUBSCRIPTION follower ENABLE")
        assert old.is_copied(within_s=LIMIT_S)

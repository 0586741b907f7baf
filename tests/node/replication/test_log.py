"""The in-memory tail of the log."""

from node.replication.log import BEGINNING, Entry, Log


def test_ends_of_the_log_follow_every_change() -> None:
    log = Log(BEGINNING)

    def ends() -> tuple[int, int, Entry]:
        return log.base_index, log.last_index, log.last

    assert ends() == (0, 0, BEGINNING)
    first, second, third = (log.append_new(1, b"") for _ in range(3))
    assert ends() == (0, 3, third)
    log.truncate_after(1)
    assert ends() == (0, 1, first)
    log.extend([second, third])
    assert ends() == (0, 3, third)
    log.trim(2)
    assert ends() == (2, 3, third)

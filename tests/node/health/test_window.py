"""The sliding window of a measurement."""

from node.health.window import Window


def test_figures_of_a_window_follow_every_change() -> None:
    window = Window(4, 1.0, outliers=1)

    def figures() -> tuple[float | None, ...]:
        return window.peak, window.recurring, window.sustained, window.mean

    window.add(99, 0)
    assert figures() == (99, 0, 0, 99)
    for now, sample in enumerate([8, 2, 6, 4], start=1):
        window.add(sample, now)
    assert figures() == (8, 6, 4, 5)
    window.clear()
    assert figures() == (None, 0, 0, 0)

"""Plain-text tables."""

from deploy.text_table import align_columns

ROWS = [("加盟店", "件数"), ("m1", "7")]


def test_left_aligned_rows_allow_for_wide_characters_and_end_without_padding():
    assert list(align_columns(ROWS)) == ["加盟店  件数", "m1      7"]


def test_first_column_stays_left_when_the_others_are_right_aligned():
    assert list(align_columns(ROWS, indent=" ", right=True)) == [" 加盟店  件数", " m1         7"]

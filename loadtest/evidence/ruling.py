"""The overall result of a drill or load test."""

import enum


class Ruling(enum.StrEnum):
    """The overall result of a drill or load test. Only PASS exits with status 0."""

    PASS = "pass"
    FAIL = "fail"
    INCONCLUSIVE = "inconclusive"

"""Forms English plurals for messages."""


def count_of(number: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun, such as `1 row` or `1,000 rows`."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"

"""The frame reader, against random streams that are cut at random places."""

import random

import pytest

from node.acquirers.framing import MESSAGE_MAX_BYTES, FrameReader, add_length_prefix
from node.acquirers.messages import InvalidMessage

INVALID = "invalid"
LENGTHS = (0, 1, 2, 90, 255, 256, MESSAGE_MAX_BYTES, MESSAGE_MAX_BYTES + 1, 65_535)


def read_in_pieces(stream, chance):
    """Feed a stream in random pieces, and return its messages and errors in order."""
    reader, found, position = FrameReader(), [], 0
    while position < len(stream):
        size = chance.choice((0, 1, 2, 3, 100, 5000, 100_000))
        reader.feed(stream[position : position + size])
        position += size
        while True:
            try:
                if (message := reader.read_message()) is None:
                    break
            except InvalidMessage:
                message = INVALID
            found.append(message)
        assert len(reader._buffer) < MESSAGE_MAX_BYTES + 2
    return found


def test_frame_starts_with_the_big_endian_length_of_its_message():
    assert add_length_prefix(b"x" * 258) == b"\x01\x02" + b"x" * 258


def test_oversized_message_is_reported_before_its_content_arrives():
    reader = FrameReader()
    reader.feed(b"\xff\xff")
    with pytest.raises(InvalidMessage):
        reader.read_message()


@pytest.mark.parametrize("seed", range(40))
def test_reader_returns_each_valid_message_and_one_error_per_invalid_one(seed):
    chance = random.Random(seed)
    messages = [chance.randbytes(chance.choice(LENGTHS)) for _ in range(30)]
    incomplete = add_length_prefix(b"last")[: chance.randrange(6)]
    stream = b"".join(map(add_length_prefix, messages)) + incomplete
    expected = [each if len(each) <= MESSAGE_MAX_BYTES else INVALID for each in messages]
    assert read_in_pieces(stream, chance) == expected


@pytest.mark.parametrize("seed", range(20))
def test_result_for_random_bytes_does_not_depend_on_how_they_are_cut(seed):
    chance = random.Random(seed)
    stream = bytes(chance.choices((0, 0, 0, 1, 2, 7, 32, 33), k=40_000))
    found = read_in_pieces(stream, chance)
    assert found
    assert read_in_pieces(stream, chance) == found

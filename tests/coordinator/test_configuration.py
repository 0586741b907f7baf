"""The configuration record and its arithmetic (docs/protocol.md, "Words")."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.configuration import (
    Configuration,
    ConfigurationError,
    ReplicaId,
    is_takeover_quorum,
    is_write_quorum,
    majority,
    quorum_index,
    takeover_size,
)

A = tuple(ReplicaId(f"a{n}", f"da{n}") for n in range(1, 6))
B = tuple(ReplicaId(f"b{n}", f"db{n}") for n in range(1, 6))


def configured(a: int, b: int, copies_min: int = 1) -> Configuration:
    """Build a configuration with `a` replicas in the active site and `b` in the standby."""
    return Configuration("cluster", "a", {"a": frozenset(A[:a]), "b": frozenset(B[:b])}, copies_min)


def test_majority_size_for_sets_of_zero_to_five_members() -> None:
    """The majority of 0, 1, 2, 3, 4 and 5 replicas is 0, 1, 2, 2, 3 and 3."""
    assert [majority(size) for size in range(6)] == [0, 1, 2, 2, 3, 3]


def test_empty_in_sync_set_has_no_takeover_quorum() -> None:
    """A site with no in-sync replicas can never elect a leader."""
    assert [takeover_size(size) for size in range(6)] == [None, 1, 1, 2, 2, 3]
    assert not is_takeover_quorum(configured(3, 0), "b", A + B)
    assert not is_takeover_quorum(configured(3, 0), "elsewhere", A + B)


@pytest.mark.parametrize("a", range(1, 6))
@pytest.mark.parametrize("b", range(6))
def test_every_takeover_quorum_intersects_every_write_quorum(a: int, b: int) -> None:
    """Any replicas that can elect a leader overlap any that can commit, so no commit is lost."""
    configuration = configured(a, b)
    everybody = A[:a] + B[:b]
    writes = [
        set(some)
        for size in range(len(everybody) + 1)
        for some in combinations(everybody, size)
        if is_write_quorum(configuration, some)
    ]
    smallest = min(len(write) for write in writes)
    assert smallest == configuration.copies() == majority(a) + majority(b)
    for site, members in (("a", A[:a]), ("b", B[:b])):
        for size in range(len(members) + 1):
            for some in combinations(members, size):
                if is_takeover_quorum(configuration, site, some):
                    assert all(write & set(some) for write in writes if len(write) == smallest)


def test_non_members_do_not_count_towards_any_quorum() -> None:
    """Only replicas in the in-sync set, on their registered disk, count towards a quorum."""
    configuration = configured(3, 0)
    strangers = (*A[3:], *B, ReplicaId("a2", "another"), ReplicaId("a3", "another"))
    assert not is_write_quorum(configuration, (A[0], *strangers))
    assert not is_takeover_quorum(configuration, "a", (A[0], *strangers))
    assert is_write_quorum(configuration, A[:2])


def test_write_quorum_needs_replicas_from_both_sites() -> None:
    configuration = configured(3, 2)
    assert not is_write_quorum(configuration, (*A[:3], B[0]))
    assert not is_write_quorum(configuration, (A[0], *B[:2]))
    assert is_write_quorum(configuration, (*A[1:3], *B[:2]))


def test_quorum_index_is_the_highest_log_index_stored_on_a_write_quorum() -> None:
    configuration = configured(3, 0)
    assert quorum_index(configuration, {A[0]: 9, A[1]: 5, A[2]: 3}) == 5
    assert quorum_index(configuration, {A[0]: 9}) == 0
    assert quorum_index(configured(3, 2), {A[0]: 9, A[1]: 8, B[0]: 7, B[1]: 2}) == 2
    assert quorum_index(configured(1, 0), {A[0]: 4, A[1]: 9}) == 4


@pytest.mark.soak(ci=True)
@given(
    a=st.integers(1, 5),
    b=st.integers(0, 5),
    durable=st.dictionaries(st.sampled_from(A + B), st.integers(0, 9)),
)
def test_quorum_index_agrees_with_is_write_quorum(
    a: int, b: int, durable: dict[ReplicaId, int]
) -> None:
    """The computed quorum index is stored on a write quorum, and no higher log index is."""
    configuration = configured(a, b)
    index = quorum_index(configuration, durable)
    if index:
        assert is_write_quorum(configuration, [r for r, at in durable.items() if at >= index])
    assert not is_write_quorum(configuration, [r for r, at in durable.items() if at > index])


def test_replica_id_is_formatted_and_parsed_as_node_slash_disk() -> None:
    assert str(A[0]) == "a1/da1"
    assert ReplicaId.parse("a1/da1") == A[0]
    for wrong in ("", "a1", "a1/", "/da1"):
        with pytest.raises(ValueError, match="node/disk"):
            ReplicaId.parse(wrong)


@pytest.mark.parametrize(
    ("cluster", "active", "copies_min", "problem"),
    [
        ("", "a", 1, "cluster id"),
        ("cluster", "a", 0, "copies_min"),
        ("cluster", "b", 1, "empty"),
        ("cluster", "elsewhere", 1, "empty"),
    ],
)
def test_inconsistent_cluster_configuration_is_rejected(
    cluster: str, active: str, copies_min: int, problem: str
) -> None:
    sets = {"a": frozenset(A[:3]), "b": frozenset[ReplicaId]()}
    with pytest.raises(ConfigurationError, match=problem):
        Configuration(cluster, active, sets, copies_min)


def test_cluster_configuration_survives_a_json_round_trip() -> None:
    configuration = configured(3, 2, 2)
    assert Configuration.from_json(configuration.to_json()) == configuration
    assert configuration.to_json() == Configuration.from_json(configuration.to_json()).to_json()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xff",
        b"null",
        b'{"cluster_id": "c", "active_site": "a", "in_sync": {"a": ["x"]}, "copies_min": 1}',
        b'{"cluster_id": "c", "active_site": "a", "in_sync": {"a": []}, "copies_min": 1}',
        b'{"cluster_id": "c", "active_site": "a", "in_sync": {"a": ["a/b"]}, "copies_min": "2"}',
        b'{"cluster_id": "c", "active_site": "a", "in_sync": {"a": ["a/b"]}}',
    ],
)
def test_invalid_cluster_configuration_json_is_rejected(data: bytes) -> None:
    with pytest.raises(ConfigurationError):
        Configuration.from_json(data)

"""A leader that learns of its successor from an Append whose entries are already committed (T9)."""

import asyncio

from coordinator.configuration import ReplicaId
from node.engine import OutcomeUnknown
from node.replication.follower import Follower
from node.replication.log import EPOCH_START, Entry, chain_hash
from node.replication.messages import Append
from tests.node.driver.alone import leading
from tests.node.driver.test_in_flight import make_command
from tests.node.storage.parts import log
from tests.waiting import until


def build_successors_append(shared: Entry, epoch: int) -> Append:
    """Return the committed entries of a leader after `shared`: more than one slice of applying."""
    index = shared.index + 1
    start = Entry(index, epoch, EPOCH_START, chain_hash(shared.hash, index, epoch, EPOCH_START))
    (sale,) = log(1, commands=1, epoch=epoch, after=start)
    entries = (start, sale, *log(2, commands=100, epoch=epoch, after=sale))
    return Append(epoch, 1, shared.index, shared.epoch, shared.hash, entries, entries[-1].index)


async def propose_unreplicated_sale(engine):
    """Submit a sale, and return its future once it is in the log."""
    state = engine.driver.replica.state
    before = state.log.last_index
    selling = engine.submit(make_command(1))
    await asyncio.to_thread(until, lambda: state.log.last_index > before)
    return selling


async def test_T9_replaced_sale_does_not_get_the_receipt_of_the_successors_sale(tmp_path):
    async with leading(tmp_path, peers=("a2", "a3")) as engine:
        driver, state = engine.driver, engine.driver.replica.state
        shared = state.log.last
        driver._send = lambda node, message: None  # a partition begins
        engine.batcher.append_empty_entry()
        selling = await propose_unreplicated_sale(engine)

        append = build_successors_append(shared, state.promised + 1)
        driver.receive(ReplicaId("a2", "da2"), [append])

        (outcome,) = await asyncio.gather(selling, return_exceptions=True)
        assert isinstance(outcome, OutcomeUnknown)


async def test_T9_leader_follows_a_successor_whose_first_entry_replaces_a_sale(tmp_path):
    async with leading(tmp_path, peers=("a2", "a3")) as engine:
        driver, state = engine.driver, engine.driver.replica.state
        shared = state.log.last
        driver._send = lambda node, message: None  # a partition begins
        selling = await propose_unreplicated_sale(engine)

        append = build_successors_append(shared, state.promised + 1)
        driver.receive(ReplicaId("a2", "da2"), [append])

        assert isinstance(driver.replica.role, Follower), state.last_change
        assert isinstance(selling.exception(), OutcomeUnknown)

"""The faults that a game day chooses from, by what each may take away."""

import random
from typing import Final

from deploy.clusters.roles import BETWEEN_SITES
from deploy.topology import Topology
from loadtest.drills.faults import Fault
from loadtest.drills.faults.cpu import LimitCpu
from loadtest.drills.faults.machine import FailingDisk, FullDisk, SlowDisk, WrongClock
from loadtest.drills.faults.network import (
    Cut,
    CutOff,
    Isolate,
    Lossy,
    LossyNode,
    LossySwitch,
    PortDown,
    Slow,
    SwitchDown,
)
from loadtest.drills.faults.patroni import KillPatroni
from loadtest.drills.faults.process import Kill, LoseDisk, Pause, Stop
from loadtest.drills.game_day.budget import Loss

WEIGHTS: Final = {
    Loss.LEADER: 6,
    Loss.FOLLOWER: 2,
    Loss.STANDBY_NODE: 3,
    Loss.ETCD_MEMBER: 3,
    Loss.COORDINATOR: 1,
    Loss.ACTIVE_SWITCH: 1,
    Loss.STANDBY_SWITCH: 1,
    Loss.ACTIVE_LOSSY_SWITCH: 1,
    Loss.STANDBY_LOSSY_SWITCH: 1,
    Loss.ACTIVE_SITE: 3,
    Loss.STANDBY_SITE: 3,
}
"""How often each kind of loss is drawn. Failovers find the most bugs."""

_CLOCK_OFFSETS_S: Final = (-240, -30, 30, 3600)  # further behind, new certificates are not valid


def draw_candidates(loss: Loss, topology: Topology, rng: random.Random) -> list[Fault]:
    """List the faults that can cause the failure `loss`, such as killing or pausing the leader.

    None of them costs more than `loss`.
    """
    match loss:
        case Loss.LEADER:
            return _draw_node_faults("leader", topology, rng)
        case Loss.FOLLOWER:
            return _draw_node_faults("follower", topology, rng)
        case Loss.STANDBY_NODE:
            return _draw_node_faults("standby-node", topology, rng)
        case Loss.ETCD_MEMBER:
            member = rng.choice(("etcd-leader", "etcd-member"))
            return [Kill(member), Pause(member), Stop(member)]
        case Loss.COORDINATOR:
            return [Kill("coordinator"), Pause("coordinator")]
        case Loss.ACTIVE_SWITCH | Loss.STANDBY_SWITCH:
            return [SwitchDown(_draw_switch(rng, in_standby=loss is Loss.STANDBY_SWITCH))]
        case Loss.ACTIVE_LOSSY_SWITCH | Loss.STANDBY_LOSSY_SWITCH:
            switch = _draw_switch(rng, in_standby=loss is Loss.STANDBY_LOSSY_SWITCH)
            # libpq has one path to the database, so it cannot avoid a switch that stays up.
            return [] if topology.postgres else [LossySwitch(switch, rng.choice((0.1, 0.3)))]
        case Loss.ACTIVE_SITE:
            site = "active-site"
            return [Kill(site), Pause(site), Isolate(site), Cut("terminals-link")]
        case Loss.STANDBY_SITE:
            return [
                Kill("standby-site"),
                Pause("standby-site"),
                Isolate("standby-site"),
                Cut(BETWEEN_SITES, rng.choice(("both", "to", "from"))),
                Lossy(
                    BETWEEN_SITES, rng.choice((0.02, 0.05) if topology.postgres else (0.05, 0.2))
                ),
                Slow(BETWEEN_SITES, rng.choice((10.0, 30.0, 60.0))),
            ]


def _draw_switch(rng: random.Random, *, in_standby: bool) -> str:
    """Draw the role of one of the two network switches of the active or the standby site."""
    return f"{'standby-' if in_standby else ''}switch-{rng.randint(1, 2)}"


def _draw_node_faults(role: str, topology: Topology, rng: random.Random) -> list[Fault]:
    """List the faults (kill, pause, isolate, ...) that can be injected on the node with `role`."""
    faults = [Kill(role), Pause(role), Stop(role), Isolate(role), LoseDisk(role), PortDown(role)]
    if role == "leader":  # other nodes may have no such traffic to drop
        faults.append(CutOff(role, rng.choice(("etcd", "terminals"))))
    if topology.postgres:
        # Patroni replaces neither a slow primary nor one that has lost only its standbys.
        return [*faults, KillPatroni(role)]
    return [
        *faults,
        CutOff(role, "peers", rng.choice(("both", "to", "from"))),
        LossyNode(role, rng.choice((0.05, 0.15))),
        LimitCpu(role, rng.choice((0.05, 0.1))),
        SlowDisk(role, rng.choice((100, 300))),
        FullDisk(role),
        FailingDisk(role),
        WrongClock(role, rng.choice(_CLOCK_OFFSETS_S)),
    ]

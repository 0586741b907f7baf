"""Runs `kessai` and kills it after its Nth change: `python - N ARGUMENTS <THIS_FILE`.

With `+N`, the count starts at the first fence that a replica accepts. The number of changes before
that varies, because a takeover repeats its attempt until the nodes have found the new etcd.
"""

import inspect
import itertools
import os
import signal
import sys
import threading

import kessai
from coordinator.etcd.admin import EtcdAdmin
from coordinator.etcd.client import EtcdClient
from coordinator.keyvalue import Get
from deploy.local.processes import ProcessCluster
from deploy.operations import forced_promotion, last_site, last_site_etcd

STEPS = itertools.count(1)
COUNTING = threading.Event()


def count_calls(owner, name, last_step, is_change=lambda *arguments: True):
    original = getattr(owner, name)

    def finish(has_changed, result):
        if name == "fence_nodes" and any(reply.promised for reply in result.values()):
            COUNTING.set()
        if has_changed and COUNTING.is_set() and next(STEPS) == last_step:
            print(f"killed after {name}", flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    def call(*arguments, **options):
        return finish(is_change(*arguments), original(*arguments, **options))

    async def call_async(*arguments, **options):
        return finish(is_change(*arguments), await original(*arguments, **options))

    setattr(owner, name, call_async if inspect.iscoroutinefunction(original) else call)


def writes(client, guards, then, otherwise=()):
    return not all(isinstance(operation, Get) for operation in then)


def has_data(cluster, name):
    return not cluster.has_empty_disk(name) or cluster.read_etcd_database(name)


if __name__ == "__main__":
    if not sys.argv[1].startswith("+"):
        COUNTING.set()
    step = int(sys.argv.pop(1))
    count_calls(ProcessCluster, "stop", step, lambda cluster, names: cluster.pid(*names))
    count_calls(ProcessCluster, "start", step, lambda cluster, names: not cluster.pid(*names))
    count_calls(ProcessCluster, "replace_disk", step, has_data)
    count_calls(ProcessCluster, "put_data", step)
    count_calls(EtcdAdmin, "add_member", step)
    count_calls(EtcdAdmin, "promote_member", step)
    count_calls(EtcdAdmin, "disarm_alarms", step)
    count_calls(EtcdClient, "put", step)
    count_calls(EtcdClient, "transact", step, writes)
    count_calls(last_site, "fence_nodes", step)
    count_calls(last_site_etcd, "write_atomically", step)
    count_calls(forced_promotion, "write", step)
    kessai.main()

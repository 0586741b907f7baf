"""`kessai site switch --last-site`, and `kessai site cancel-takeover`, `rejoin` and `resume`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from coordinator.configuration import SwitchRefused
from coordinator.keyvalue import Unavailable
from deploy.cli.actions import operator
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.cli.options import cli_errors, cluster_of, topology_option
from deploy.cli.processes import started_cluster
from deploy.clusters import patience
from deploy.clusters.cluster_status import fetch_status
from deploy.clusters.patience import Effect
from deploy.local.etcd_record import EtcdRecord
from deploy.local.folder import Folder
from deploy.operations.last_site import RUNBOOK, LastSiteTakeover, describe_lost_quorum, resume_site
from deploy.operations.last_site_cancel import cancel_takeover
from deploy.operations.site_rejoin import SiteRejoin
from deploy.operations.site_switch import SwitchTimedOut, check_site
from deploy.topology import Topology


def take_over(
    topology: Topology, to: str, confirmed: Callable[[str, str], bool], *, as_json: bool
) -> None:
    """Make the last site serve alone, and print the result."""
    report = progress_printer(as_json)
    cluster = started_cluster(topology, (), as_json)
    work = cluster_of(topology).root
    etcdutl = EtcdRecord(Folder(work).etcd_record(topology), report).find_etcdutl()
    done = LastSiteTakeover(cluster, to, operator(), confirmed, etcdutl, work, report).run()
    leader = done.leader
    report(f"{leader.node} leads in site {to}, epoch {leader.epoch}")
    if done.not_stopped:
        report(f"{', '.join(done.not_stopped)} could not be stopped, and start with their hosts")
    report(
        f"when site {done.lost_site} or the witness is back, run `kessai site rejoin`, which also "
        f"lists the lost payments ({RUNBOOK})"
    )
    result = {
        "changed": True,
        "from_site": done.lost_site,
        "to_site": to,
        "leader": leader.node,
        "epoch": leader.epoch,
        "fenced": False,
        "lost": None,
        "last_index": done.last_index,
        "not_stopped": done.not_stopped,
    }
    print_result(as_json, result)


@contextmanager
def explaining_lost_quorum(topology: Topology, to: str) -> Iterator[None]:
    """Replace the error of a site switch with the remedy, if etcd has no quorum."""
    check_site(topology, to)
    try:
        yield
    except SwitchTimedOut:
        raise  # it may still take effect, which its message says
    except (Unavailable, SwitchRefused) as problem:
        if patience.current().effect is not Effect.NONE:
            raise  # a takeover is no remedy while the switchover may have happened
        with patience.patiently(0):
            status = fetch_status(topology)
        if explanation := describe_lost_quorum(status, to):
            raise SwitchRefused(explanation) from problem
        raise


@click.command()
@topology_option
@click.option("--confirm", metavar="SITE", help="For scripts: the name of the other site.")
@json_option
@changes_cluster(check_with="status")
def resume(topology: Topology, confirm: str | None, as_json: bool) -> None:
    """Let a restarted site stop waiting for the other.

    First make sure that nobody has run --last-site for the other site, or both will approve
    payments.
    """
    with cli_errors():
        status = fetch_status(topology)
        status.require_records()
        site = status.waiting_site
        if not site:
            print_result(as_json, {"changed": False}, "no site waits: see `kessai status`")
            return
        other = next(each.name for each in topology.sites if each.name != site)
        question = (
            f"If anyone has run --last-site for site {other}, both sites will approve payments. "
            f"If you are sure that nobody has, type its name ({other})"
        )
        if (confirm or click.prompt(question, err=as_json)).strip() != other:
            raise SwitchRefused(f"not confirmed: if site {other} has not taken over, give its name")
        patience.begin_change()  # the event is the change
        resume_site(topology, site, other, by=operator())
    print_result(as_json, {"changed": True}, f"site {site} no longer waits: see `kessai status`")


@click.command()
@topology_option
@json_option
@changes_cluster(check_with="status")
def rejoin(topology: Topology, as_json: bool) -> None:
    """Bring back the lost site and witness after --last-site.

    Their etcd members and nodes restart empty, and their old data is archived. The payments that
    only they had are listed first. Exits with 1 if some are still missing: run it again later.
    """
    with cli_errors():
        cluster = started_cluster(topology, (), as_json)
        keep = cluster_of(topology).root / "given-up"
        work = SiteRejoin(cluster, operator(), keep, progress_printer(as_json))
        try:
            changed = work.run()
        finally:
            if work.loss:
                work.report(f"lost: {work.loss}")
    result = {
        "changed": changed,
        "reinitialised": work.reinitialised,
        "lost": work.loss if changed and work.loss else None,
        "lost_file": str(work.lost.path) if work.lost else None,
        "unlisted": work.unlisted,
        "pending": work.pending,
    }
    if work.pending:
        print_result(as_json, result)
        reasons = "".join(f"\n  {name}: {why}" for name, why in work.pending.items())
        click.echo(f"not everything has rejoined; run this again later:{reasons}", err=True)
        click.get_current_context().exit(1)
    text = "everything has rejoined; `kessai status --wait` waits until the nodes are in sync"
    print_result(as_json, result, text if changed else "there is nothing to rejoin")


@click.command("cancel-takeover")
@topology_option
@json_option
@changes_cluster(check_with="status")
def cancel(topology: Topology, as_json: bool) -> None:
    """Undo an interrupted --last-site, and keep every payment.

    The hosts of the other site and the witness must be back. It restarts every node and
    coordinator. It refuses once the takeover is decided.
    """
    with cli_errors():
        cluster = started_cluster(topology, (), as_json)
        changed = cancel_takeover(cluster, cluster_of(topology).root, progress_printer(as_json))
    text = "the takeover is cancelled" if changed else "no takeover is unfinished"
    print_result(as_json, {"changed": changed}, f"{text}: see `kessai status`")

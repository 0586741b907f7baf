"""The commands around a cluster, for the front door to mount."""

from __future__ import annotations

import click

from deploy.cli import audit, certificates, cluster, docker, etcd, lab, processes, site, windows

commands: list[click.Command] = [
    cluster.init,
    cluster.up,
    cluster.down,
    processes.stop,
    processes.restart,
    etcd.etcdctl,
    etcd.etcdutl,
    cluster.status,
    cluster.logs,
    audit.audit,
    cluster.handover,
    site.site,
    windows.window,
    cluster.upgrade,
    certificates.certificates,
    docker.docker,
    docker.compose,
    cluster.events,
    cluster.new_disk,
    lab.lab,
]

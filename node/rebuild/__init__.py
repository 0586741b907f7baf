"""Replaces a node's damaged data with a copy from its peers (docs/operations/disk-lost.md).

`policy` decides whether the cluster can spare the damaged replica, without I/O. `files` reads and
writes what a rebuild keeps in the data directory. `rebuilder` applies both, and holds the lock in
etcd that allows one rebuild at a time. The copy itself is the ordinary catch-up of an empty replica
(D6).
"""

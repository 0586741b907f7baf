"""Cluster coordination through etcd: membership, leader election and site failover.

`configuration` defines the in-sync sets, `records` the keys in etcd, and `keyvalue` the interface
to it, which `etcd` implements. `election` runs a node's elections. `site_switch` changes the active
site, `event_log` stores events for operators, and `monitor` is the coordinator process that detects
a site failure. `tls` and `runtime` serve every process.
"""

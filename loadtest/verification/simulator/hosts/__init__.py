"""The simulated hosts: nodes, etcd, coordinators, acquirers and their clients."""

"""A node's part in leader elections and configuration changes.

`state_machine`, `campaigns`, `transactions` and `messages` decide, and do no I/O. `session` runs
them against etcd, and keeps the node's `lease`, `watch` and record.
"""

"""Operator procedures: alarms, audit, switchover, promotion, service windows and cutover.

They reach a cluster through `deploy.clusters` and do not know how it was started.
"""

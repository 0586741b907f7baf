"""Operator procedures: alarms, audit, handover, new disks, site changes, windows and cutover.

They reach a cluster through `deploy.clusters` and do not know how it was started.
"""

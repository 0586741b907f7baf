"""What happens if something fails now, and what restores payments in an outage. No I/O.

`situation` reduces a cluster's status to what works. `rules` decides how such a cluster gets to
serve payments. A prediction applies those rules with one more part taken away, and a diagnosis
applies them as things are, so the two cannot disagree. `text` words the result.

Only the embedded engine is covered. With PostgreSQL, failover is the database's own.
"""

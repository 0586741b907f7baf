"""What drills and load tests share: observing a cluster, collecting evidence and sealing it."""

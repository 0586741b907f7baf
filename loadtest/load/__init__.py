"""The Locust load generator: schedules, traffic, replays and thresholds."""

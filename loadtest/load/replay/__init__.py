"""Replays a CSV file of transactions: `rows` parses, `compiler` schedules, `script` plays it."""

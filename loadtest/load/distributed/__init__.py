"""Runs a load plan on Locust workers. Only Locust processes import this package."""

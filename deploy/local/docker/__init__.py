"""Builds the container image, and runs a cluster with Docker Compose."""

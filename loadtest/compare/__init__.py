"""Runs the same drills on two topologies and compares the results (`kessai compare`)."""

"""Sends the terminals' payments through a user's file, in place of gRPC."""

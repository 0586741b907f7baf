"""An HTTP API, with and without idempotency, and a health check that hides a loss."""

"""Issues, renews and checks a cluster's certificates."""

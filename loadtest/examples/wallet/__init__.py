"""A wallet with and without a lock around its balances. Both list the right charges."""

"""Sends the terminals' payments through a user's file, in place of gRPC.

The entry point is `terminals`, which `loadtest.load.destination` chooses for a plan with a system
file. Read the modules in this order:

1. `loader` runs the file, `declarations` checks its class, and `capabilities` chooses the
   situations. `loadtest.load.user_environment` gives the user's code its environment and its log.
2. `traffic` chooses each request, and `provoker` creates its situation. `follow_up_sample` adds
   refunds and captures after a planned operation.
3. `terminals` and `attempt` make one attempt, and apply `on_unknown`.
4. `pool` lends connections. `calls`, `threads` and `tasks` call the user's methods. `leftovers`
   releases what dropped instances leave open.
5. `preparer` calls `prepare`, and `preparations` keeps its results.
6. `blocking` and `executors` measure the delay that an asynchronous client causes.
"""

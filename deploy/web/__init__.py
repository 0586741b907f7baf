"""The web console: cluster polling, view models, templates and the HTTP server."""

"""The settlement API (docs/api.md), the control API, access control and load shedding."""

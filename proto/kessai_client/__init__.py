"""The client library. Import its public names from `kessai`; see docs/client.md.

`client` and `aio` are the API, over the logic that they share in `session`. Below it, `retry`,
`endpoints` and `call` decide on retries without I/O, and `transport` and `journal` do the I/O.
"""

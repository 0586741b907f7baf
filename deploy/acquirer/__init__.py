"""The test acquirer: a stand-in for a card company, with its own books (docs/acquirers.md).

`books` decides, `storage` keeps the decisions and writes the daily file, and `server` connects them
to a socket. Another process changes its behaviour through `settings`. Only `server` needs the
`acquirers` extra.
"""

"""An explicit-state model of the replication protocol, checked exhaustively by Spin.

`protocol.pml` is written from docs/protocol.md alone and shares no code with node/replication.
`kessai model` checks the bounded configurations in `instances`. docs/model.md lists what the
model covers.
"""

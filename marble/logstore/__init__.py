"""The durable files of a node: the log that all its groups share, and their snapshots.

`log` is appended to, synced and read; the native `FrameAppender` writes its frames. `scan` and `replay` read it when a node starts,
`repair` cuts off its torn end.
`snapshots` keeps those of a group, `incoming` takes in what other nodes send, `contents` has the files they refer to.
"""

"""From this node to its peers.

A `link` has a `stream_writer` for each stream, which connects it and sends its queue's packets. Raft's messages wait in
`marble._core.node.LinkQueue`, users' messages in `message_queue`.
`paths` and `striping` use several networks, `handshake` finds out who is there, `keepalive` and `watchdog` whether it still answers.
"""

"""The calling end of a stream: it takes a plain socket where the node has one, else gRPC."""

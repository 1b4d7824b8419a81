"""The protocol between clients and nodes: frames, addresses, the shared secret and TLS. Sans-IO."""

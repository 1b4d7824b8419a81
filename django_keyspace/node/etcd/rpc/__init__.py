"""The gRPC client for etcd. It implements ``interfaces.Etcd`` and knows nothing about the log."""

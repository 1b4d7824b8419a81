"""Keeps a node's log in etcd, so that an external engine orders the writes."""

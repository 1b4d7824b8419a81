"""Connects a process to a store or to nodes: connection pools, retries, consistency, local replicas. No Django."""

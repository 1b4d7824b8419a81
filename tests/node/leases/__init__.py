"""The node's side of read leases. Tests are named after the rules in ``docs/internals/read-leases.md``."""

"""A node's configuration: its flags, their validation, and the limits of its runtime."""

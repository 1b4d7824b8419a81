"""A node's credentials, and its record of who did what."""

"""Checks that queries see one state, that bulk writes are whole, and that nothing escapes ``kv.atomic()``."""

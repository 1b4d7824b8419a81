"""``kv.atomic()``: opens a transaction (``access/transaction.py``), and commits it with one call."""

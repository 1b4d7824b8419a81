"""``kv.atomic()``: optimistic transactions, which collect their reads and writes in memory and commit with one call."""

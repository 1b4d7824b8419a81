"""The node's side of read leases: see ``operations/leases.py``. Nothing here does I/O, so the simulator runs it too."""

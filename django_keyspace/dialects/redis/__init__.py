"""Redis' commands, for a node's Redis port and for the client in a site's process. Does no I/O.

Each command on data (``strings.py``, ``keys.py``, ``collections.py``) is written once, as steps. The same steps run
alone (``session.py``), in a transaction (``transactions.py``) and in a script (``isolation.py``).
"""

"""Serves Redis clients.

Each command on data (``strings.py``, ``keys.py``) is written once, as steps. The same steps run alone (``session.py``), in a
transaction (``transactions.py``) and in a script (``isolation.py``). Only ``connection.py`` does I/O.
"""

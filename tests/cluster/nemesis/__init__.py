"""Fault injection for real nodes: kills, freezes, partitions and lost disks, while clients record their history.

``run.py`` is one run, and ``faults.py`` and ``scene.py`` are its faults. ``place.py`` is the cluster, with its network
(``wires.py``, ``namespaces.py``), disks (``disks.py``) and releases (``../releases.py``). ``client.py`` and ``recorder.py`` are
the client processes, and ``verify.py`` has the final checks.
``python -m tests.cluster`` is the long run, ``test_nemesis.py`` the short one.
"""

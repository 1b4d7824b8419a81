"""Groups of methods of ``KeyspaceCache``. Their classes are released as its bases."""

"""The groups of methods from which ``KeyspaceCache`` is assembled, and the support for its subclasses."""

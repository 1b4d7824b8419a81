"""Status pages, metrics and reports of a node."""

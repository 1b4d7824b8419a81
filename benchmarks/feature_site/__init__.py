"""The small Django site that ``features.py`` runs on each backend, and the cases that it times there."""

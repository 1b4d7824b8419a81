"""Answers query sets: resolves names, plans the reads, and evaluates expressions."""

"""What a query means: resolves names and expressions into terms, and evaluates them. ``reads/`` runs it."""

"""Statistics of a store for operators."""

"""The read path of a replicated node: consistency levels and staleness."""

"""Gives readers and writers a model's records, either in the store or as an open transaction sees them."""

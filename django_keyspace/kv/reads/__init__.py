"""Answers queries: plans the reads, loads the records, and builds the results."""

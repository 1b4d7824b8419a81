"""A node's state: its data folder and identity, the state machine that applies log entries, and its snapshots."""

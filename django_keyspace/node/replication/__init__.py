"""Drives the consensus core: persists its entries, sends its messages and snapshots, and changes the membership."""

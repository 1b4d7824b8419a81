"""The files of a store: opening, syncing, checkpoints, compaction and recovery."""

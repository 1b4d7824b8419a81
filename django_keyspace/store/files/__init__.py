"""The files of a store: its folder, syncing, checkpoints, backups and recovery from a power cut."""

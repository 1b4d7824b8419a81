"""The folder of a store: its small files, their owners, syncing and disk space."""

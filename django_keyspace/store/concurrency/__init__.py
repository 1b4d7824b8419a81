"""Threads, and LMDB's own locks: the table of readers and the writer's semaphore."""

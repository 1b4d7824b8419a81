"""One open LMDB file in one process, with its writer lock and its checkpoints."""

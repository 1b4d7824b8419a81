"""The durable log of a node: files, records, recovery, and the thread that writes."""

from django_keyspace.node.journal.batch import Batch
from django_keyspace.node.journal.journal import Journal
from django_keyspace.node.journal.writer import JournalWriter

__all__ = ["Batch", "Journal", "JournalWriter"]

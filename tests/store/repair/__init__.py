"""Tests of compaction, conversion and salvage."""

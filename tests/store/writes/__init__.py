"""Tests of writes: their costs, the room for them, and their retries."""

"""Tests of writes: their costs, and the room for them."""

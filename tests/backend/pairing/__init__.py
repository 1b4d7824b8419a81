"""Tests of the rule that a site uses only its own durable store."""

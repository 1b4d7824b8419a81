"""Tests of the diagnosis of nodes and stores."""

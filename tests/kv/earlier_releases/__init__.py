"""Tests of models that were written for earlier releases."""

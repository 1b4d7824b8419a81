"""Tests of searches and scans."""

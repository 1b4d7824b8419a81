"""Tests of what a transaction keeps consistent: expiries, pieces, leftovers and retries."""

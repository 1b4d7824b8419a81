"""Contacts and diagnoses the nodes of a cluster."""

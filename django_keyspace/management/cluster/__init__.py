"""Contacts, diagnoses and launches the nodes of a cluster."""

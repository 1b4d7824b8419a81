"""Serializers, signatures, compression and the read cache."""

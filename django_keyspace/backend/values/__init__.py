"""Turns Python values into records and back: serializers, signatures, compression and the read cache."""

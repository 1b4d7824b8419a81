"""Keeps a model's definition in the store, and works out how far the stored objects fit it."""

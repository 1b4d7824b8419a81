"""The page in Django's admin: the contents and health of stores, and single keys."""

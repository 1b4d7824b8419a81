"""What the tests name as ``KEY_FUNCTION``."""


def plain_key(key: str, prefix: str, version: int) -> str:
    """A KEY_FUNCTION that adds nothing."""
    return key

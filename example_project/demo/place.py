"""Where this site's store is."""

from urllib.parse import urlsplit

from django.conf import settings


def shown_location() -> str:
    """Return the location of the store for people to read: a folder, or one or several nodes."""
    location = settings.CACHES["default"]["LOCATION"]
    if not isinstance(location, list):
        return str(location)
    # The cache writes a cluster as a list of its nodes when it is first used. Only the first is a URL.
    first = urlsplit(location[0])
    return first._replace(netloc=",".join([first.netloc, *location[1:]])).geturl()


def node_count() -> int:
    """Return how many nodes the settings name; 0 if the store is a folder."""
    location = shown_location()
    return location.count(",") + 1 if "://" in location else 0

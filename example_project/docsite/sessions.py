"""A session engine for a site that has logins. Bookmarks belong to the visitor, so they must outlast a logout."""

from __future__ import annotations

from django_keyspace import sessions


class SessionStore(sessions.SessionStore):
    """Keeps the visitor's token when Django empties the session: at a logout, or when another user logs in."""

    def flush(self) -> None:
        """Delete the session, and start a new one that holds only the token."""
        token = self.get("visitor")
        super().flush()
        if token:
            self["visitor"] = token

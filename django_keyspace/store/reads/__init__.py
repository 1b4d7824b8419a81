"""What each reading operation answers: lookups, listings, searches, scans and digests."""

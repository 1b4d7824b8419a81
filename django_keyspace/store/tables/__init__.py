"""A write transaction, and the tables that it keeps consistent with the records: deadlines, pieces, pages and retries."""

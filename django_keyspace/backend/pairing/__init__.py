"""Pairs a durable alias with the site's SQL database, which remembers the alias's store after that is lost."""

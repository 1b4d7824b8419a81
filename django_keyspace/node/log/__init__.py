"""What every kind of log shares: it queues writes, packs them into entries, applies those, and answers reads."""

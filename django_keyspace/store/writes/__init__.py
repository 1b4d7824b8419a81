"""What each writing operation does, what it costs, and whether there is room for it."""

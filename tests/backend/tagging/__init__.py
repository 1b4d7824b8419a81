"""Tags in a site."""

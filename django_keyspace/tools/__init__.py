"""What operators do with stores and nodes. The commands, the system checks and the dashboard call it."""

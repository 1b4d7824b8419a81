"""Output for operators: tables, progress and files."""

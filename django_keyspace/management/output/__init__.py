"""Output of commands: tables, progress, prompts and files."""

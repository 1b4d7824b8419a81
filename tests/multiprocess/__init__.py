"""Many processes on one embedded store: concurrent counting, kills, forks, full stores, freezes and lost files."""

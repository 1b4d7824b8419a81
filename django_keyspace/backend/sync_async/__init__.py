"""Lets one generator of steps serve both threads and event loops."""

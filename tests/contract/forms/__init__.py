"""One table of calls, which every form of a call must follow."""

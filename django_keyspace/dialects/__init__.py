"""The commands of Redis, Kyoto Tycoon and Tokyo Tyrant, as steps that clients and the ports of a node share."""

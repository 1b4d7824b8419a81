"""The behaviour of Kyoto Tycoon and Tokyo Tyrant, as steps that the Python clients and the ports of a node share."""

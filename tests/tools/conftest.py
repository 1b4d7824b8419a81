"""The tools are tested on the same kinds of places as the commands."""

from tests.management.conftest import one_node, place, three_nodes

__all__ = ["one_node", "place", "three_nodes"]

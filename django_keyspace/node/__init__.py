"""A node: a process that serves one store on the network. Imports store, protocol and operations; never Django."""

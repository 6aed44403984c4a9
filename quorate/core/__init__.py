"""Basics shared by all packages: errors, random streams, trees, messages, the `Node` interface, the registry."""

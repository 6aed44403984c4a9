"""A server that executes a queue's training runs one after another, with clients that stay connected."""

"""A server that runs the trainings of a queue, one after another, with clients that stay connected."""

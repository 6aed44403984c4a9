"""Keeps the updates of a model that is trained by gradients from resting on a few people."""

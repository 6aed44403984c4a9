"""Keeps the updates of a model that is trained by gradients from resting on a few people.

Rows under DP-SGD are not coarsened, since its accounting assumes that no person changes another's row.
"""

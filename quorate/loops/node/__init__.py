"""Makes a node's processes one worker.

They average whatever the method would exchange: their gradients, or else their parameters after each step. Each thus
keeps its own optimizer, and its steps have the noise for which the rule for rate and clock was made.
"""

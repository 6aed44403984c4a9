"""Optimizers: all of torch.optim by their names in lower case, such as `sgd` and `adamw`, and those below.

Keys:
    clip_norm: the norm to which the averaged gradient is clipped if it is larger.

This package has those that torch.optim lacks, as subclasses of torch's; used by `Optimizer(name=...)` and in recipes.
The file name is the name: `training/optimizers/lars.py` holds `Lars`. All state is in tensors, so that checkpoints can
hold it.
"""

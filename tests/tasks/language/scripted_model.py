"""A language model that generates a given text."""

from __future__ import annotations

import torch

from quorate.tasks.language.model import Gpt


class Says(Gpt):
    """Writes the bytes of a text after each other."""

    def __init__(self, text):
        super().__init__(1, 4, 1, 64, 0.0)
        self.text = [*text.encode(), self.tokens.end]

    def compute(self, x, parts, begin=0, end=None):
        for part in parts:
            part.cache.past = (part.cache.past or 0) + 1
        return torch.stack([torch.eye(257)[self.text[part.cache.past - 1]] for part in parts])

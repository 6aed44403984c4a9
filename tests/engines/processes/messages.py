"""Messages in the form in which they arrive in a mailbox."""

from __future__ import annotations

import torch

from quorate.engines.processes import framing
from quorate.engines.processes.mailbox import UnexpectedMessage

LIKE = (torch.zeros(2),)


def unexpected(tag, signature, sent=LIKE, fetched=True):
    """A message as it arrives when the program does not expect it."""
    header = framing.Header()
    encoded, payloads = framing.encode(sent, tag, signature)
    header.tensor[: len(encoded.tensor)] = encoded.tensor
    buffers = [torch.nn.functional.pad(content, (0, size - len(content))) for (_, _, size), content in payloads]
    return UnexpectedMessage(header, buffers if fetched else None)

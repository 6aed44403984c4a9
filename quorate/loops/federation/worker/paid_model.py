"""Keeps the weights after a party's last paid step, in memory and on the disk, until a server has them.

They follow from the server's model and the noisy sums alone, so the server may read them.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError
from safetensors import SafetensorError
from torch import Tensor

from quorate.core.tensor_files import read_tensors, write_tensors
from quorate.loops.federation.questions import Tensors, write_bytes
from quorate.privacy.secure_aggregation import Refused
from quorate.programs.rounds.messages import PARAMETERS, Count

PAID_MODEL = "paid model"
"""The topic of the server's question, and the name of the `Origin` in the reply."""


class Origin(BaseModel):
    """Where in a run some weights belong.

    Args:
        version: That of the server's model from which their last steps have begun.
        sums: The noisy sums that they have had since the run's start.
    """

    training: Count
    generation: Count
    version: Count
    step: Count
    clock: Count
    sums: Count


class PaidModel:
    """The link's thread calls `reply`."""

    def __init__(self, file: Path, like: Tensor) -> None:
        self._file = file
        self._kept: tuple[Origin, Tensor] | None = None
        with suppress(OSError, SafetensorError, LookupError, ValidationError):
            tensors, metadata = read_tensors(file)
            parameters = tensors[PARAMETERS]
            if (parameters.shape, parameters.dtype) == (like.shape, like.dtype):
                self._kept = (Origin.model_validate_json(metadata["origin"]), parameters)

    def select(self, training: int, generation: int) -> int:
        """Forget weights of another run, and return the sums in those that are left."""
        if self._kept is not None and (self._kept[0].training, self._kept[0].generation) != (training, generation):
            self._kept = None
        return 0 if self._kept is None else self._kept[0].sums

    def keep(self, origin: Origin, parameters: Tensor) -> None:
        """Take parameters (d,) that nobody changes later, and return once they are on the disk."""
        self._kept = (origin, parameters)
        write_tensors(self._file, {PARAMETERS: parameters}, {"origin": origin.model_dump_json()}, private=True)

    def reply(self) -> Tensors:
        """Return the weights for the server."""
        kept = self._kept
        if kept is None:
            raise Refused("this party has no weights of paid steps")
        return {PAID_MODEL: write_bytes(kept[0].model_dump_json().encode()), PARAMETERS: (kept[1],)}

    def remove(self) -> None:
        """Delete the file, since the run has ended."""
        with suppress(OSError):
            self._file.unlink()

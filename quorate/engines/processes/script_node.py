"""The node of a process in which a user's script runs."""

from __future__ import annotations

from datetime import timedelta

import torch
from torch.distributed.distributed_c10d import Store

from quorate.engines.processes.node import ProcessNode


class ScriptNode(ProcessNode):
    """A node that leaves the default process group to the script, and communicates over backends of its own.

    A group matches calls by their order. A script's second thread, such as that of `dcp.async_save`, would make its
    calls before ours on one rank, and after them on another.
    """

    _is_beside_script = True

    def __init__(self, store: Store, device: torch.device, timeout: float) -> None:
        super().__init__(store=store, device=device, timeout=timeout, survives_pauses=True)
        # Otherwise, gloo gives the messages of a subgroup only the short time in which that had to connect.
        self.message_timeout = timedelta(seconds=timeout)

    def _wait_until_connected(self) -> None:
        """Call this first: the connecting thread shares the script's store, which serves one call at a time."""
        start = self.now()
        try:
            self._process_group(torch.device("cpu"))
        except RuntimeError as error:
            raise self.failure("connect", *self.progress, start, error) from error

    def _abort(self) -> None:
        """Close the connections after an error, so that the calls of the other ranks fail at once."""
        self._abort_hops()
        assert self._backends is not None
        self._backends.close()

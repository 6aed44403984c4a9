"""Connects a script's processes, over its existing process group or over a new one."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import get_default_store, get_default_timeout
from quorate.core.torchrun import _describe_unconnected_launch, _suggest_launch, under_torchrun
from quorate.engines.processes import one_machine
from quorate.engines.processes.gpu_setup import require_separate_gpus
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import _open_attempt, group
from quorate.engines.processes.script_node import ScriptNode
from quorate.loops.group.split_batches import ACTIVE
from quorate.loops.node.random_streams import separate_streams

_TIMEOUT = 300.0  # seconds, of a new process group
_VISITS = itertools.count()  # each context has its own part of the store


def is_distributed() -> bool:
    """Return whether this process is one of a group.

    Raises:
        QuorateError: If a launcher has started several processes without telling them how to find each other.
    """
    if dist.is_initialized() or under_torchrun():
        return True
    problem = _describe_unconnected_launch()
    if problem is not None:
        raise QuorateError(problem, _suggest_launch())
    return False


@contextmanager
def join_processes(device: torch.device, new_device: str, timeout: float | None) -> Iterator[ProcessNode]:
    """Yield this process's node, reusing an existing process group or creating one for the context's duration.

    Args:
        device: The device of the model.
        new_device: The device of a new process group: "cpu", "cuda" or "auto".
        timeout: The seconds after which a call fails that some process has not joined; None: the timeout of an
            existing process group, or else 300.
    """
    if ACTIVE.get():
        yield ACTIVE.get()[-1][0]
    elif dist.is_initialized():
        if timeout is None:
            timeout = get_default_timeout()
        with _use_existing_group(device, timeout) as node:
            yield node
    else:
        if timeout is None:
            timeout = _TIMEOUT
        gpu = device if device.type == "cuda" else None
        with group(new_device, timeout, gpu=gpu) as node, _report_errors(node), separate_streams(node):
            yield node


@contextmanager
def _report_errors(node: ProcessNode) -> Iterator[None]:
    """Tell the other processes of an error within this context, so that their errors name the cause."""
    assert node.heartbeats is not None
    try:
        yield
    except Exception as error:
        with suppress(RuntimeError):
            node.heartbeats.post(failed=f"{type(error).__name__}: {error}")
        raise


@contextmanager
def _use_existing_group(device: torch.device, timeout: float) -> Iterator[ProcessNode]:
    """Yield a node of the ranks of the script's default process group, and close only the node afterwards."""
    store: Store = PrefixStore(f"quorate-loop-{next(_VISITS)}", get_default_store())
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":  # that store outlives a restart of the workers
        store = _open_attempt(store, dist.get_rank(), dist.get_world_size(), timeout)
    if "nccl" in dist.get_backend_config():
        require_separate_gpus(device, dist.get_rank(), dist.get_world_size(), store)
    needs_memory = one_machine.in_use() is None
    if needs_memory:
        one_machine.begin(dist.get_rank(), dist.get_world_size(), store, timeout)
    node = ScriptNode(store, device, timeout)
    assert node.heartbeats is not None
    try:
        with _report_errors(node):
            node._wait_until_connected()
            yield node
    finally:
        with suppress(RuntimeError):  # the store ends with rank 0
            node.close()
        node.heartbeats.close()
        if needs_memory:
            one_machine.end()

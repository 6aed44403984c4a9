"""The state of a loop's program, which a checkpoint needs besides the model and the optimizer.

The state of one optimizer is `{"header": JSON text, "tensors": {name: tensor}}`, so `torch.load` reads it with
`weights_only=True`. The header of format 1 has:

- `format`; `program`, the names and whole-number settings of program and codec; `parameters`, the names of those that
  are exchanged; `size`, the number of processes; `step`, the program's; `steps`, the number of gradients.
- `checksum` of the parameters that the model showed when the state was taken.
- `is_exchanging`, whether an overlapping exchange was in transit, which is not stored.
- `ranks`: for each process whose own state is there, `tensors`, their names, and `optimizer`, its state with
  `{"tensor": name}` in place of tensors, or null. `loaded`, if not null, names the parameters that the script had
  loaded since the last step. In a state that all have in common, the only entry is `common`. Up to release 0.8, one
  state could have the entries of all ranks, each with `shared`, a fingerprint of a user's program's shared tensors.
- `fingerprints`, optional: those of all ranks. `is_of_shard`, optional: whether FSDP2 sharded the model.

The names of tensors are `shared.NAME` for what is equal on all workers, and for rank R `R.own.NAME`, `R.model.NAME` and
`R.optimizer.NUMBER`. The program's copy of the model's parameters is left out, and so is a common model that equals
the model.

The checksum ties the state to its parameters, because an outer optimizer would take replaced ones for progress.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from quorate.core import registry
from quorate.core.errors import QuorateError
from quorate.core.shared_state import compute_fingerprint, require_same
from quorate.core.trees import leaves, nest
from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.program_adapter import ProgramState
from quorate.loops.node.replicas import Replicas
from quorate.loops.script.checksums import compute_checksum
from quorate.loops.script.distributed_checkpoints import COMMON, OF_RANK_ZERO
from quorate.loops.script.pieces import allocate, describe_type
from quorate.loops.script.sharding import get_local, is_sharded
from quorate.loops.script_warnings import warn_in_script

State = dict[str, Any]

FORMAT = 1
RESUMABLE = ("synchronous_sgd", "local_sgd", "streaming_sgd", "diloco", "auto")
"""The built-in programs that declare `Traits.resumable_in_loop`; only hints use this list."""
_FREE = ("tau", "batch", "steps", "offload", "finish_rounds")
"""Settings that may change when a loop is resumed."""


def describe_program(loop: OptimizerLoop) -> dict[str, str | int]:
    """Return the names and whole-number settings of the program and the codec, on which their state depends."""
    return _describe("program", loop.program) | _describe("codec", loop.given_exchange.codec)


def _is_own_program(description: Mapping[str, str | int]) -> bool:
    """Return whether the result of `describe_program` names a user's program."""
    return not registry.exists("program", str(description["program"]))


def _describe(path: str, part: Any) -> dict[str, str | int]:
    """Recursively flatten a component into dotted keys that map to its name and its integer and string settings."""
    if isinstance(part, int | str):
        return {path: part}
    if isinstance(part, tuple):
        return {
            key: value for number, each in enumerate(part) for key, value in _describe(f"{path}.{number}", each).items()
        }
    if isinstance(part, partial):
        found = _describe(path, part.func)
        settings = part.keywords
    elif is_dataclass(part) or callable(part):
        found = {path: _get_module_name(part)}
        settings = {each.name: getattr(part, each.name) for each in fields(part)} if is_dataclass(part) else {}
    else:
        return {}
    for name, value in settings.items():
        if name not in _FREE:
            found |= _describe(f"{path}.{name}", value)
    return found


def _get_module_name(part: Any) -> str:
    """Return the name of a component's module, without the number that a user's file gets anew in each process."""
    module = str(getattr(part, "__module__", "")).rpartition(".")[2]
    return re.sub(r"^quorate_own_(.+)_\d+$", r"\1.py", module)


def capture(
    loop: OptimizerLoop,
    rank: int,
    size: int,
    model: Mapping[str, Tensor],
    with_optimizer: bool,
    is_final: Callable[[Tensor], bool] = lambda _: False,
    loaded: list[str] | None = None,
) -> State:
    """Return a copy of this process's loop state, without any communication.

    Args:
        rank: This process's rank among all processes.
        size: The number of all processes.
        model: This process's own values of the model's tensors that may differ from those of others.
        with_optimizer: Whether to include the state of the optimizer.
        is_final: Whether a tensor will not change any more, so that it needs no copy if it is in host memory.
        loaded: The names of the parameters that the script has loaded since the last step.
    """
    state = loop.node.state
    tensors = {
        name: each
        for name, each in (*leaves(state.shared, "shared."), *leaves(state.own, f"{rank}.own."))
        if each is not loop.flat
    }
    tensors |= {f"{rank}.model.{name}": each for name, each in model.items()}
    optimizer = None
    if with_optimizer:
        optimizer = _encode_optimizer(loop, tensors, rank)
    header = _make_header(loop, size, {str(rank): {"tensors": list(tensors), "optimizer": optimizer, "loaded": loaded}})
    return {"header": json.dumps(header), "tensors": _copy(tensors, is_final)}


def take_fingerprint(loop: OptimizerLoop) -> Any:
    """Return numbers by which to compare what a user's program commits as shared; None for a built-in program."""
    if not _is_own_program(describe_program(loop)):
        return None
    return compute_fingerprint(nest(_list_shared(loop, "")))


def _list_shared(loop: OptimizerLoop, prefix: str) -> dict[str, Tensor]:
    shared = {name: each for name, each in loop.node.state.shared.items() if name != "coming"}
    return {name: each for name, each in leaves(shared, prefix) if each is not loop.flat}


def capture_common(loop: OptimizerLoop, size: int, loaded: list[str] | None, fingerprints: Sequence[Any] = ()) -> State:
    """Return the state that all processes have in common, without the exchanges in transit; see `capture`.

    As in PyTorch's own state dicts, its tensors are not copied, since they may be as large as the model.

    Args:
        fingerprints: The results of `take_fingerprint`, if the processes have compared them.
    """
    tensors = {name: each.detach() for name, each in _list_shared(loop, "shared.").items()}
    if _shows_common_model(loop):  # a program that lacks it begins from the model's parameters
        tensors.pop(f"shared.{loop.traits.common_model}", None)
    entry = {"tensors": list(tensors), "optimizer": None, "loaded": loaded}
    header = _make_header(loop, size, {COMMON: entry}) | {"is_exchanging": False}
    if any(fingerprints):
        header["fingerprints"] = list(fingerprints)
    return {"header": json.dumps(header), "tensors": tensors}


def _shows_common_model(loop: OptimizerLoop) -> bool:
    values = loop.find_common_model()
    if values is None:
        return False
    shown = {name: get_local(each) for name, each in (loop.trained | loop.find_statistics()).items()}
    return all(torch.equal(each, values[name].to(each)) for name, each in shown.items())


def _has_shard(loop: OptimizerLoop) -> bool:
    return loop.equal.replicas is not loop.everyone


def is_of_other_shard(state: State, loop: OptimizerLoop) -> bool:
    """Return whether a state is for another part of the model; a full state dict has that of the first shard."""
    header = json.loads(state["header"])
    if not _has_shard(loop):
        return bool(header.get("is_of_shard"))
    node = loop.everyone.node
    is_own = str(node.rank) in header["ranks"] and header["size"] == node.size
    return not is_own or state.get(OF_RANK_ZERO, False)


def drop_own(state: State) -> State:
    """Return the part of a process's state that all have in common."""
    header = json.loads(state["header"])
    names = [name for name in state["tensors"] if name.startswith("shared.") and not name.startswith("shared.coming.")]
    header["ranks"] = {COMMON: {"tensors": names, "optimizer": None, "loaded": None}}
    return {"header": json.dumps(header), "tensors": {name: state["tensors"][name] for name in names}}


def broadcast_common(state: State, everyone: Replicas) -> State:
    """Return the common part of rank 0's state, of which the others have only the header; all must call this."""
    common = drop_own(state)
    types = everyone.gather_json({name: describe_type(each) for name, each in common["tensors"].items()})[0]
    tensors = {name: allocate(each, "cpu") for name, each in types.items()}
    for name, each in common["tensors"].items():
        tensors[name].copy_(each)
    everyone.overwrite(list(tensors.values()))
    header = json.loads(common["header"])
    header["ranks"][COMMON]["tensors"] = list(tensors)
    return {"header": json.dumps(header), "tensors": tensors}


def _make_header(loop: OptimizerLoop, size: int, ranks: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "format": FORMAT,
        "program": describe_program(loop),
        "parameters": list(loop.trained),
        "size": size,
        "step": loop.node.state.step,
        "steps": loop.steps,
        "checksum": compute_checksum(get_local(each) for each in loop.trained.values()),
        "is_exchanging": loop.node.is_exchanging and not loop.traits.saves_messages,
        "is_of_shard": _has_shard(loop),
        "ranks": ranks,
    }


def _copy(tensors: Mapping[str, Tensor], is_final: Callable[[Tensor], bool]) -> dict[str, Tensor]:
    return {
        name: each.detach().to("cpu", copy=not is_final(each), memory_format=torch.contiguous_format).contiguous()
        for name, each in tensors.items()
    }


def _encode_optimizer(loop: OptimizerLoop, tensors: dict[str, Tensor], rank: int) -> Any:
    """Encode the optimizer's state by the names of its parameters, moving its tensors into `tensors`."""
    held = loop.optimizer.state
    own = {name: held[each] for name, each in loop.find_parameters().items() if held.get(each)}
    return _encode(own, tensors, f"{rank}.optimizer.")


def _encode(value: Any, tensors: dict[str, Tensor], prefix: str) -> Any:
    """Encode an optimizer's state as JSON values, moving its tensors into `tensors`."""
    if isinstance(value, Tensor):
        name = f"{prefix}{len(tensors)}"
        tensors[name] = get_local(value).to_dense()
        return {"tensor": name, "sharded": is_sharded(value)}
    if isinstance(value, Mapping):
        return {"items": [[key, _encode(each, tensors, prefix)] for key, each in value.items()]}
    if isinstance(value, list | tuple):
        return [_encode(each, tensors, prefix) for each in value]
    if value is None or isinstance(value, int | float | str):
        return value
    raise QuorateError(
        f"the optimizer's state holds a `{type(value).__name__}`, which can't be sent to other processes",
        "save `optimizer.state_dict()` on each process, into a file of its own",
    )


def _decode(value: Any, convert: Callable[[dict[str, Any]], Tensor]) -> Any:
    """Rebuild an optimizer's state from the result of `_encode`; `convert` resolves tensor references."""
    if isinstance(value, list):
        return [_decode(each, convert) for each in value]
    if isinstance(value, dict):
        return convert(value) if "tensor" in value else {key: _decode(each, convert) for key, each in value["items"]}
    return value


class SavedState:
    """A saved loop state, parsed and validated before it is restored.

    Raises:
        QuorateError: If it is damaged, or of a later format.
    """

    def __init__(self, state: Any, loop: OptimizerLoop) -> None:
        """Parse a `loop.state_dict()`, checking its format version and that all listed tensors are present."""
        self._loop = loop
        self.own_values: dict[str, Tensor] | None = None
        """This process's values of the model's tensors, after `restore` has found those of all processes."""
        self.loaded: list[str] | None = None
        """See `capture`; it is set by `restore`."""
        try:
            self._header = json.loads(state["header"])
            self._tensors = state.get("tensors", {})  # a distributed checkpoint leaves out an empty dictionary
            version = self._header["format"]
        except (TypeError, KeyError, ValueError) as error:
            raise QuorateError(
                "this is not the state of a loop", "pass what `loop.state_dict()` has returned"
            ) from error
        if version != FORMAT:
            raise QuorateError(
                f"the state of the loop has format {version}, which this version can't read", "upgrade Quorate"
            )
        listed = [name for each in self._header["ranks"].values() for name in each["tensors"]]
        if missing := [name for name in listed if name not in self._tensors]:
            raise QuorateError(
                f"the state of the loop lacks the tensor `{missing[0]}`",
                "save and load `loop.state_dict()` as a whole, with `torch.save` and `torch.load`",
            )

    def find_mismatch(self) -> str:
        """Return why the state does not belong to the loop's program and parameters; "" if it does."""
        now = describe_program(self._loop)
        before = self._header["program"]
        for key, value in now.items():
            if before.get(key, value) != value:
                return f"it was saved with {key} = {before[key]}, and the loop has {value}"
        held = self._loop.find_parameters()
        for name in self._header["parameters"]:
            if name not in held:
                return f"it has the parameter `{name}`, which the optimizer does not have"
        return ""

    def matches_model(self) -> bool:
        """Return whether the model's parameters match the checksum that was recorded when the state was saved."""
        held = self._loop.find_parameters()
        return bool(
            compute_checksum(get_local(held[name]) for name in self._header["parameters"]) == self._header["checksum"]
        )

    def add_optimizer(self) -> State:
        """Return a copy of this state of one process that includes the present state of its optimizer."""
        tensors = dict(self._tensors)
        (rank,) = self._header["ranks"]
        optimizer = _encode_optimizer(self._loop, tensors, int(rank))
        header = self._header | {"ranks": {rank: {"tensors": list(tensors), "optimizer": optimizer}}}
        copies = {name: each.detach().to("cpu", copy=True).contiguous() for name, each in tensors.items()}
        return {"header": json.dumps(header), "tensors": copies}

    def restore(self, everyone: Replicas, replicas: Replicas, model: Mapping[str, Tensor]) -> None:
        """Restart the program from this state; all processes must call this.

        Args:
            everyone: All processes.
            replicas: The processes that hold the same parameters.
            model: The model's tensors, by name.

        Raises:
            QuorateError: If the processes have states of different steps, or of other shards.
        """
        loop = self._loop
        header = self._header
        rank = everyone.node.rank
        has_own = str(rank) in header["ranks"] and header["size"] == everyone.node.size
        steps, have_own = zip(*everyone.gather_numbers([header["step"], has_own]), strict=True)
        if len(set(steps)) > 1:
            raise QuorateError(
                f"the processes have loaded states of different steps: {', '.join(map(str, steps))}",
                "load the same checkpoint on all processes",
            )
        held = loop.find_parameters()
        loaded = [name for each in header["ranks"].values() for name in each.get("loaded") or ()]
        self.loaded = loaded or None
        shared = nest(self._tensors_with_prefix("shared."))
        require_same(header.get("fingerprints", ()), shared, header["step"])
        if all(have_own):
            require_same([entry.get("shared") for entry in header["ranks"].values()], shared, header["step"])
            self.own_values = self._tensors_with_prefix(f"{rank}.model.")
            for name, value in self.own_values.items():
                if name in model:
                    get_local(model[name]).copy_(value)
            self._restore_optimizer(header["ranks"][str(rank)]["optimizer"], held)
        elif replicas is not everyone:
            raise QuorateError(
                "a sharded model needs each process's own state of the loop, with the same number of processes",
                "save and load `loop.state_dict()` on each process, in a file of its own",
            )
        else:
            replicas.broadcast([get_local(each) for each in model.values()])
            has_local_state = not loop.traits.equal_replicas or any(".own." in name for name in self._tensors)
            # The workers of a stream that has ended have one model, and its codec keeps nothing.
            has_ended = loop.traits.saves_messages and not any(".model." in name for name in self._tensors)
            if has_local_state and not has_ended and COMMON not in header["ranks"]:
                self._warn_of_missing_ranks(everyone)
        if header["is_exchanging"]:
            warn(
                everyone,
                Expense(
                    "the checkpoint was taken while an exchange overlapped with the steps, so that exchange is left out"
                    " and its changes are sent with the next one"
                ),
            )
        own = nest(self._tensors_with_prefix(f"{rank}.own.")) if all(have_own) else {}
        frozen = {name: each for name, each in held.items() if each.requires_grad and name not in header["parameters"]}
        for parameter in frozen.values():  # the state has the earlier layout; they join at the next step
            parameter.requires_grad = False
        try:
            loop.start(ProgramState(header["step"], shared, own), header["parameters"])
        finally:
            for parameter in frozen.values():
                parameter.requires_grad = True
        loop.steps = header["steps"]

    def _warn_of_missing_ranks(self, everyone: Replicas) -> None:
        """Warn that codec residuals are lost, because the checkpoint lacks the state of some processes."""
        size = self._header["size"]
        if size != everyone.node.size:
            cause = f"the checkpoint was saved by {size} processes, not {everyone.node.size}"
        else:
            cause = "the checkpoint lacks the local state of some processes (each would have to save its own file)"
        warn(
            everyone,
            Expense(f"{cause}, so all continue from its model and optimizer, without the residuals of the codec"),
        )

    def _tensors_with_prefix(self, prefix: str) -> dict[str, Tensor]:
        """Return the saved tensors whose names start with `prefix`, with the prefix removed."""
        listed = {name for each in self._header["ranks"].values() for name in each["tensors"]}
        return {name.removeprefix(prefix): self._tensors[name] for name in sorted(listed) if name.startswith(prefix)}

    def _restore_optimizer(self, encoded: Any, held: Mapping[str, Tensor]) -> None:
        """Load the saved per-parameter optimizer state; the optimizer's hyperparameters are kept."""
        if encoded is None:
            return
        optimizer = self._loop.optimizer
        groups = optimizer.param_groups
        numbers = {id(each): number for number, each in enumerate(p for group in groups for p in group["params"])}
        state = {
            numbers[id(held[name])]: _decode(each, partial(self._load_tensor, held[name]))
            for name, each in encoded["items"]
        }
        settings = [group | {"params": [numbers[id(each)] for each in group["params"]]} for group in groups]
        optimizer.load_state_dict({"state": state, "param_groups": settings})
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):  # wrappers may hold the old objects
            group.update(loaded)
        optimizer.param_groups = groups

    def _load_tensor(self, parameter: Tensor, entry: dict[str, Any]) -> Tensor:
        """Return a copy of a saved optimizer tensor, sharded like `parameter` if it was saved as a shard."""
        value: Tensor = self._tensors[entry["tensor"]].clone()
        if not entry["sharded"]:
            return value
        whole = torch.empty_like(parameter, dtype=value.dtype, requires_grad=False)
        get_local(whole).copy_(value)
        return whole


def warn(everyone: Replicas, message: WarningText) -> None:
    """Issue a warning on rank 0 only, for a condition that all processes have detected."""
    if everyone.node.rank == 0:
        warn_in_script(message)

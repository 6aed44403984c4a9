"""A causal model of `transformers` as units for pipelines and sharding: its embedding, each block, and its head.

A unit runs the model's own forward method, so that masks, positions and scaling are those of `transformers`. It does so
in a skeleton of the model, whose blocks are skipped and whose parameters are NaN and take no memory; only the unit's
own layers are real. If a unit depends on the layers of another one, a measurement on synthetic tokens shows it.

Units pass on the hidden states (n, length, width) and the packed sequences (n, length + 1).
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.core.registry import short
from quorate.core.torch_internals import copy_with_children, tree_map_only
from quorate.tasks.language.measurement import synthetic_tokens
from quorate.tasks.language.model import count_rows_at_once, next_token_losses
from quorate.tasks.language.packing import unpack
from quorate.tasks.language.pretrained_blocks import find_blocks
from quorate.tasks.language.training_paths import Packing, call_packed, mark_documents
from quorate.tasks.models.adapters import exclude_from_state_dict
from quorate.tasks.units import Chain, build_chain

EMBEDDING, HEAD = "embedding", "head"
_SHAPE_ROWS = 2  # sequences that are computed on the device "meta"; the output for more has the same other sizes
_MEASURED = 32  # tokens of the measurement, at most
_ROUNDING = 1e-5  # of the surprise at a token


class Indivisible(Exception):
    """Raised if a model can't be split into units; the message gives the reason."""


class _Reached(Exception):
    """Raised to stop the forward pass at a block; carries the arguments of the block's call."""

    def __init__(self, hidden: Tensor, others: Any) -> None:
        """Store the hidden states and other arguments with which the forward pass reached a block."""
        super().__init__()
        self.hidden, self.others = hidden, others


class PretrainedUnits:
    """The units of a `PretrainedModel`; see `quorate.tasks.units.FoundUnits`.

    Args:
        whole: The complete model; no reference to its weights is kept.
        packing: How the model is called on packed documents.
        x: (n, length + 1), packed sequences on which the order of its layers is observed.

    Raises:
        Indivisible: If its layers are not an embedding, blocks and a head.
    """

    def __init__(self, whole: Any, packing: Packing, x: Tensor) -> None:
        """Group the layers into embedding, blocks and head by observing a pass on `x`, or raise `Indivisible`."""
        model = getattr(whole.model, "get_base_model", lambda: whole.model)()
        self._packing, self._vocabulary = packing, whole.tokens.size
        self._prefix = next(f"{name}." for name, each in whole.named_modules() if each is model)
        try:
            own = getattr(*find_blocks(model))
        except RecipeError as error:
            raise Indivisible("it does not say which of its layers are blocks") from error
        path = next(name for name, each in model.named_modules() if each is own)
        self._blocks = [f"{path}.{number}" for number in range(len(own))]
        ends = list(_list_non_block_layers(model, own))
        calls = _observe_calls(model, [*ends, *self._blocks], partial(self._call_on_packed, model, x))
        order = [name for name, _ in calls]
        if unused := [name for name in ends if name not in order]:
            raise Indivisible(f"its layer `{unused[0]}` is not called on a text")
        first = order.index(self._blocks[0])
        before, after = order[:first], order[first + len(own) :]
        if order != [*before, *self._blocks, *after] or set(before) & set(after) or not {*before, *after} <= {*ends}:
            raise Indivisible("it is not an embedding, blocks that are each called once, and a head")
        blocks = {f"block_{number}": [name] for number, name in enumerate(self._blocks)}
        self._layers = {EMBEDDING: list(dict.fromkeys(before)), **blocks, HEAD: list(dict.fromkeys(after))}
        output = calls[first][1]
        self._outputs = len(output) if isinstance(output, tuple | list) else None
        self._hidden = (output if self._outputs is None else output[0]).to("meta")
        self._skeletons = {x.device: _make_skeleton(model, x.device)}
        for name in self._blocks:
            vars(self._skeletons[x.device].get_submodule(name))["forward"] = partial(_bypass_block, self._outputs, None)

    @property
    def names(self) -> Sequence[str]:
        """The names of the units, in their order."""
        return list(self._layers)

    def unit(self, model: nn.Module, name: str) -> nn.Module:
        """Return the named unit as a module that shares its layers with `model`, the whole model or a `part`."""
        layers = {path: model.get_submodule(self._prefix + path) for path in self._layers[name]}
        held = build_chain({self._prefix + path: each for path, each in layers.items()})
        return _Unit(held, partial(self._run_unit, name, layers))

    def part(self, model: nn.Module, names: Collection[str]) -> Chain:
        """Return the layers of the named units.

        A trainable parameter that is tied across units becomes two that share storage.
        """
        layers, owners = dict[str, nn.Module](), dict[int, str]()
        for name in names:
            for path in self._layers[name]:
                layer = layers[self._prefix + path] = model.get_submodule(self._prefix + path)
                for module in layer.modules():
                    for key, each in list(module.named_parameters(recurse=False)):
                        if each.requires_grad and owners.setdefault(id(each), name) != name:
                            setattr(module, key, nn.Parameter(each.data))
        part = build_chain(layers)
        exclude_from_state_dict(
            part, part.state_dict().keys() - model.state_dict().keys()
        )  # the base model of adapters
        return part

    def require_shapes(self, whole: nn.Module, x: Tensor) -> None:
        """Check that every unit can run on the "meta" device, which the planning of a run needs.

        Raises:
            Indivisible: If a unit's shapes depend on the values of its input.
        """
        found: Any = (x.to("meta"),)
        try:
            for name, paths in self._layers.items():
                layers = {path: whole.get_submodule(self._prefix + path) for path in paths}
                layers = {path: _make_skeleton(each, found[0].device) for path, each in layers.items()}
                found = self._run_unit(name, layers, found)
        except Exception as error:
            raise Indivisible(
                f"the sizes in `{name}` can't be found without data, as in a mixture of experts ({short(error)})"
            ) from error

    def _run_unit(self, name: str, layers: Mapping[str, nn.Module], inputs: Sequence[Tensor]) -> Any:
        """Run a unit on (sequences,) or (hidden states, sequences).

        Return the next unit's inputs, or the head's losses.
        """
        x = inputs[-1]
        if x.is_meta:
            found = self._compute_shape(name, layers, inputs)
        elif torch.is_grad_enabled():
            found = self._run_in_skeleton(name, layers, inputs[0], x)
        else:
            most = count_rows_at_once(x.shape[-1], self._vocabulary)
            pieces = zip(inputs[0].split(most), x.split(most), strict=True)
            found = torch.cat([self._run_in_skeleton(name, layers, *each) for each in pieces])
        return found if name == HEAD else (found, x)

    def _compute_shape(self, name: str, layers: Mapping[str, nn.Module], inputs: Sequence[Tensor]) -> Tensor:
        """Apply a unit on the device "meta". The skeleton gets real tokens, since `transformers` reads their values."""
        rows, length = inputs[-1].shape
        if name == EMBEDDING:
            return self._hidden.new_empty(rows, length - 1, self._hidden.shape[-1])  # type: ignore[no-any-return]
        hidden = inputs[0][:_SHAPE_ROWS]
        found = self._run_in_skeleton(name, layers, hidden, torch.zeros(len(hidden), length, dtype=torch.int64))
        return found if rows == len(found) else found.new_empty(rows, *found.shape[1:])

    def _run_in_skeleton(self, name: str, layers: Mapping[str, nn.Module], hidden: Tensor, x: Tensor) -> Tensor:
        """Run a unit's real layers inside the skeleton.

        Return the hidden states or, for the head, the token losses (n, length).
        """
        if x.device not in self._skeletons:
            self._skeletons[x.device] = _make_skeleton(next(iter(self._skeletons.values())), x.device)
        skeleton = self._skeletons[x.device]

        def call_with_block_replaced(block: str, forward: Callable[..., Any], real: Mapping[str, nn.Module]) -> Tensor:
            """Call the skeleton with the `real` layers inserted.

            The named block's forward is replaced by `forward`.
            """
            gate = copy.copy(skeleton.get_submodule(block))
            vars(gate)["forward"] = forward
            return self._call_on_packed(_replace_layers(skeleton, {**real, block: gate}), x)

        if name == HEAD:
            logits = call_with_block_replaced(self._blocks[-1], partial(_bypass_block, self._outputs, hidden), layers)
            return next_token_losses(logits, unpack(x)[0].to(logits.device))
        block = self._blocks[0] if name == EMBEDDING else self._layers[name][0]
        try:
            call_with_block_replaced(block, _stop_at_block, layers if name == EMBEDDING else {})
        except _Reached as reached:
            if name == EMBEDDING:
                return reached.hidden.contiguous()
            args, kwargs = tree_map_only(Tensor, lambda each: each.to(hidden.device), reached.others)
        output = layers[block](hidden, *args, **kwargs)
        found: Tensor = output if self._outputs is None else output[0]
        return found

    def _call_on_packed(self, model: nn.Module, x: Tensor) -> Tensor:
        """Return a model's logits for packed sequences (n, length + 1)."""
        tokens, positions, sees = unpack(x)
        return call_packed(model, self._packing, tokens[..., :-1], positions[..., :-1], sees[..., :-1, :-1])


class _Unit(nn.Module):
    """A module that wraps a function of some layers, and registers them under their names in the whole model."""

    def __init__(self, layers: nn.Module, function: Callable[[Sequence[Tensor]], Any]) -> None:
        """Register the children of `layers` under their own names, and use `function` as the forward pass."""
        super().__init__()
        self._function = function
        for name, each in layers.named_children():
            self.add_module(name, each)

    def forward(self, *inputs: Tensor) -> Any:
        """Call the wrapped function with the tuple of all inputs."""
        return self._function(inputs)


def measure_units(whole: Any, packing: Packing, length: int) -> PretrainedUnits:
    """Split a `PretrainedModel` into units, and verify on synthetic tokens that they reproduce its output.

    Raises:
        Indivisible: If the units don't reproduce the model's output.
    """
    x = torch.stack([mark_documents(each) for each in synthetic_tokens(whole.model, 2, min(length, _MEASURED) + 1)])
    try:
        units = PretrainedUnits(whole, packing, x)
        found: Any = (x,)
        for name in units.names:
            found = units.unit(whole, name)(*found)
    except Indivisible:
        raise
    except Exception as error:  # the model asks for more than the skeleton offers, in a way of its own
        raise Indivisible(f"its blocks fail if each is computed by itself ({short(error)})") from error
    if not torch.allclose(found, whole(x), rtol=_ROUNDING, atol=_ROUNDING):
        raise Indivisible("its blocks need more from the other layers than the hidden states")
    units.require_shapes(whole, x)
    return units


def _list_non_block_layers(module: nn.Module, blocks: nn.Module, prefix: str = "") -> Iterator[str]:
    """Yield the names of the outermost layers with weights outside the blocks, such as embedding and head."""
    if direct := [name for name in module.state_dict() if "." not in name]:
        raise Indivisible(f"its weight `{prefix}{direct[0]}` belongs to no layer")
    for name, child in module.named_children():
        if child is not blocks and any(each is blocks for each in child.modules()):
            yield from _list_non_block_layers(child, blocks, f"{prefix}{name}.")
        elif child is not blocks and child.state_dict():
            yield prefix + name


def _observe_calls(model: nn.Module, names: Sequence[str], call: Callable[[], Any]) -> list[tuple[str, Any]]:
    """Run `call`, and return (name, output) for each call of the named layers, in order."""
    calls = list[tuple[str, Any]]()

    def record(name: str, _module: nn.Module, _inputs: Any, output: Any) -> None:
        """Append a layer's name and output to the list of calls (a forward hook)."""
        calls.append((name, output))

    with ExitStack() as hooks:
        for name in names:
            hooks.enter_context(model.get_submodule(name).register_forward_hook(partial(record, name)))
        call()
    return calls


def _make_skeleton(model: nn.Module, device: torch.device) -> nn.Module:
    """Return a copy of a model in evaluation mode, each of whose parameters is a view of a single NaN."""
    memo: dict[int, Any] = {id(each): each.to(device, copy=True) for each in model.buffers()}
    for each in model.parameters():
        memo[id(each)] = nn.Parameter(each.new_full((), torch.nan, device=device).expand(each.shape), False)
    return copy.deepcopy(model, memo).eval()


def _replace_layers(module: nn.Module, layers: Mapping[str, nn.Module]) -> nn.Module:
    """Return a shallow copy of a module in which some layers are replaced, by their names."""
    children = {}
    for name in {path.partition(".")[0] for path in layers}:
        inner = {path.partition(".")[2]: each for path, each in layers.items() if path.startswith(f"{name}.")}
        children[name] = _replace_layers(module.get_submodule(name), inner) if inner else layers[name]
    return copy_with_children(module, children)


def _bypass_block(outputs: int | None, result: Tensor | None, hidden: Tensor, *_: Any, **__: Any) -> Any:
    """Replace a block's forward: return `result`, or else the input, as a tensor or as a tuple of length `outputs`."""
    found = hidden if result is None else result
    return found if outputs is None else (found, *[None] * (outputs - 1))


def _stop_at_block(hidden: Tensor, *args: Any, **kwargs: Any) -> None:
    """Replace a block's forward: raise `_Reached` with the arguments of the call."""
    raise _Reached(hidden, (args, kwargs))

"""Find the units of a model whose `forward` does more than apply its layers in order, by tracing it.

The method is traced with `torch.fx` on the "meta" device; layers are recorded as opaque calls. A unit begins with each
layer, and includes everything that the method computes until the next layer. It takes the tensors that it or a later
unit needs, and returns those that later units need, so a skip connection passes through the units that it skips.

`torch.export` is not used, because it traces inside layers and refuses more models. PyTorch's `pipeline()` lets the
copies of tied weights diverge.

Source: Reed, DeVito, He, Ussery and Ansel, "torch.fx: practical program capture and transformation for deep learning in
Python", MLSys 2022.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, fx, nn

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.torch_internals import tree_leaves
from quorate.tasks.units import Chain, build_chain
from quorate.training.gradient import describe_exception
from quorate.training.saved_state import SavedAttributes
from quorate.training.trial_pass import isolate

_VALUE = "value"  # of a node, on the device "meta"
_INSTEAD = "use an `nn.Sequential` of its layers, or `quorate.tasks.units.Units`, as the task's model"


class Untraceable(RecipeError):
    """Raised if a model's `forward` can't be traced into units."""


@dataclass(frozen=True)
class ModelGraph:
    """The traced units of a model in order, each named after its first layer.

    Args:
        graphs: each unit's `fx` graph, which names layers and parameters as the model does.
    """

    graphs: Mapping[str, fx.Graph]

    @property
    def names(self) -> Sequence[str]:
        """The names of the units, in their order."""
        return list(self.graphs)

    def unit(self, model: nn.Module, name: str) -> nn.Module:
        """Return a unit as a module that shares the model's layers, under their original names.

        Args:
            model: the whole model, or a result of `part`.
        """
        return fx.GraphModule(model, self.graphs[name])

    def part(self, model: nn.Module, names: Collection[str]) -> Chain:
        """Return a module with just the layers and parameters that the named units use, under their original names."""
        nodes = [node for name in names for node in self.graphs[name].nodes]
        chain = build_chain(
            {str(node.target): model.get_submodule(str(node.target)) for node in nodes if _is_layer(node)}
        )
        for node in nodes:
            if node.op == "get_attr":
                *path, last = str(node.target).split(".")
                place: nn.Module = chain
                for each in path:
                    if not hasattr(place, each):
                        place.add_module(each, nn.Module())
                    place = place.get_submodule(each)
                tensor = _attribute(model, str(node.target))
                if isinstance(tensor, nn.Parameter):
                    place.register_parameter(last, tensor)
                else:
                    place.register_buffer(last, tensor)
        return chain


def trace(model: nn.Module, example: Any, trained: Collection[str]) -> ModelGraph:
    """Split a model on the "meta" device into units, by tracing its `forward`.

    A layer with more than half of the parameters is traced internally too, if possible.

    Args:
        example: example inputs: a tensor, a tuple of tensors, or a mapping of keyword arguments.
        trained: names of the parameters and buffers that training changes.

    Raises:
        Untraceable: if the control flow depends on the data, or on whether the model is in training mode.
    """
    with isolate(model):
        entered = list[str]()
        found = _trace_both_modes(model, example, ())
        largest = _find_dominant_layer(model, found)
        while largest is not None:
            entered.append(largest)
            try:
                found = _trace_both_modes(model, example, entered)
            except Untraceable:
                break
            largest = _find_dominant_layer(model, found)
    (result,) = found.output_node().args
    if not isinstance(result, fx.Node) or not isinstance(result.meta[_VALUE], Tensor):
        raise Untraceable(
            f"`{type(model).__name__}.forward` returns several values, but a model that is cut must return one tensor",
            "wrap it in a module that returns only the tensor that the loss takes",
        )
    paths = [str(node.target) for node in found.nodes if node.op in ("call_module", "get_attr")]
    unused = [name for name in trained if not any(name == path or name.startswith(f"{path}.") for path in paths)]
    if unused:
        raise Untraceable(
            f"`{type(model).__name__}.forward` does not use `{min(unused)}`, which therefore belongs to no part of the"
            " model",
            "leave it out, or freeze it by `requires_grad_(False)`",
        )
    return ModelGraph(dict(_split_into_units(found, trained)))


def _trace_both_modes(model: nn.Module, example: Any, entered: Collection[str]) -> fx.Graph:
    """Trace a model in evaluation and in training mode, and return the graph; raise if the two differ."""
    model.eval()
    evaluated = _trace_graph(model, example, entered)
    model.train()
    attributes = SavedAttributes(model)
    trained = _trace_graph(model, example, entered)
    changed = attributes.list_changed()
    if changed and _describe_nodes(trained) != _describe_nodes(_trace_graph(model, example, entered)):
        raise Untraceable(
            f"`{type(model).__name__}.forward` changes `{changed[0]}`, and its next pass computes something else, so it"
            " can't be cut",
            "move this state into a layer of an `nn.Sequential`",
        )
    if _describe_nodes(evaluated) != _describe_nodes(trained):
        raise Untraceable(
            f"`{type(model).__name__}.forward` behaves differently in training and in evaluation, so it can't be cut",
            "use layers that handle the mode themselves, such as `nn.Dropout` instead of `functional.dropout`",
        )
    return trained


def _trace_graph(model: nn.Module, example: Any, entered: Collection[str]) -> fx.Graph:
    """Trace a model into an `fx` graph, descending into the `entered` layers; raise `Untraceable` on failure."""
    tracer = _Tracer(example, entered)
    attributes = set(vars(model))
    try:
        graph = tracer.trace(model)
    except QuorateError:
        raise
    except Exception as error:
        raise Untraceable(
            f"`{type(model).__name__}.forward` can't be traced, so the model can't be cut: {describe_exception(error)}",
            _INSTEAD,
        ) from error
    # The tracer stores each constant in a new attribute of the model.
    constants = {name for name, each in vars(model).items() if name not in attributes and isinstance(each, Tensor)}
    for node in graph.nodes:
        if node.op == "get_attr" and node.target in constants:
            raise Untraceable(
                f"`{type(model).__name__}.forward` creates a tensor without using its inputs' device, so it can't be"
                " cut",
                "use `self.register_buffer` for a constant, or pass `device=x.device`",
            )
    return graph


class _Tracer(fx.Tracer):
    """An `fx` tracer that also evaluates each recorded call on the "meta" device.

    Tensor sizes are therefore known, and the traced method may query them.
    """

    def __init__(self, example: Any, entered: Collection[str]) -> None:
        """Store the example inputs, and the names of the submodules to trace into (`entered`)."""
        super().__init__()
        self._entered, self._computing = entered, False
        several = example if isinstance(example, tuple) else (example,)
        self._inputs = dict(example) if isinstance(example, Mapping) else {f"x{i}": x for i, x in enumerate(several)}
        self._by_name = isinstance(example, Mapping)

    def create_args_for_root(self, root_fn: Any, is_module: bool, concrete_args: Any = None) -> tuple[Any, list[Any]]:
        """Create a placeholder for each example input; return a function that calls the model on them."""
        given = {name: self.create_proxy("placeholder", name, (), {}) for name in self._inputs}

        def forward(model: nn.Module) -> Any:
            """Call the model on the placeholders, by keyword if the example input is a mapping."""
            return root_fn(model, **given) if self._by_name else root_fn(model, *given.values())

        return forward, [self.root]

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        """Treat every module as a leaf, except `nn.Sequential` and the modules that are named in `entered`."""
        return not isinstance(m, nn.Sequential) and module_qualified_name not in self._entered

    def call_module(self, m: nn.Module, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Record a module's call, or run the module directly while a node is being evaluated."""
        return forward(*args, **kwargs) if self._computing else super().call_module(m, forward, args, kwargs)

    def getattr(self, attr: str, attr_val: Any, parameter_proxy_cache: dict[str, Any]) -> Any:
        """Trace an attribute access, or return the real value while a node is being evaluated."""
        return attr_val if self._computing else super().getattr(attr, attr_val, parameter_proxy_cache)

    def create_node(self, kind: str, target: Any, *args: Any, **named: Any) -> fx.Node:
        """Create a graph node, evaluate it on the "meta" device, and store the value in `node.meta`."""
        node = super().create_node(kind, target, *args, **named)
        self._computing = True
        try:
            node.meta[_VALUE] = self._evaluate_node(node)
        finally:
            self._computing = False
        return node

    @torch.no_grad()
    def _evaluate_node(self, node: fx.Node) -> Any:
        """Compute a graph node's value on the "meta" device from the values of its inputs."""
        args, kwargs = fx.map_arg((node.args, node.kwargs), lambda each: each.meta[_VALUE])
        if node.op == "placeholder":
            return self._inputs[str(node.target)]
        if node.op == "get_attr":
            return _attribute(self.root, str(node.target))
        if node.op == "call_module":
            return self.root.get_submodule(str(node.target))(*args, **kwargs)
        if node.op == "call_method":
            return getattr(args[0], str(node.target))(*args[1:], **kwargs)
        return node.target(*args, **kwargs) if callable(node.target) else None

    def to_bool(self, obj: fx.Proxy) -> bool:
        """Return the truth of a proxy's example value; raise `Untraceable` if that value is a tensor."""
        value = obj.node.meta[_VALUE]
        if isinstance(value, Tensor):
            raise Untraceable(
                f"`{type(self.root).__name__}.forward` branches on the values of a tensor, so the model can't be cut",
                "move the condition and its branches into a submodule, which then stays in one part",
            )
        return bool(value)

    def iter(self, obj: fx.Proxy) -> Iterator[Any]:
        """Iterate over a proxy of a non-tensor sequence by indexing, using the length of its example value."""
        value = obj.node.meta[_VALUE]
        if isinstance(value, Tensor):
            return super().iter(obj)
        return iter([operator.getitem(obj, position) for position in range(len(value))])


def _attribute(model: nn.Module, path: str) -> Any:
    """Return a model's attribute by its dotted path."""
    *inner, last = path.split(".")
    return getattr(model.get_submodule(".".join(inner)), last)


def _is_layer(node: fx.Node) -> bool:
    """Return whether a graph node is the call of a submodule."""
    return node.op == "call_module"


def _find_dominant_layer(model: nn.Module, graph: fx.Graph) -> str | None:
    """Return the name of a custom layer with sublayers that holds over half of the parameters; None if none does."""
    total = sum(each.numel() for each in model.parameters())
    for name in {str(node.target) for node in graph.nodes if _is_layer(node)}:
        layer = model.get_submodule(name)
        followed = not type(layer).__module__.startswith("torch.nn") and any(True for _ in layer.children())
        if followed and 2 * sum(each.numel() for each in layer.parameters()) > total:
            return name
    return None


def _describe_nodes(graph: fx.Graph) -> list[str]:
    """Return a string for each node of a graph, so that two graphs can be compared."""
    return [f"{node.op} {node.target} {node.args} {node.kwargs}" for node in graph.nodes]


# From one graph to those of the units


def _split_into_units(graph: fx.Graph, trained: Collection[str]) -> Iterator[tuple[str, fx.Graph]]:
    """Split a model's graph, and yield the name and the graph of each unit."""
    nodes, copied = list(graph.nodes), {node for node in graph.nodes if _is_copied(node, trained)}
    owner, names = _assign_nodes_to_units(nodes, copied, trained)
    needed = [set[fx.Node]() for _ in names]
    for node in nodes:
        needed[owner[node]] |= _inputs_from_earlier_units(node, owner[node], owner, copied)
    given = [node for node in nodes if node.op == "placeholder"]
    for unit, name in enumerate(names):
        later = set[fx.Node]().union(*needed[unit + 1 :])
        passed = [node for node in nodes if node in later and owner[node] <= unit]
        yield name, _build_unit_graph(given, [node for node in nodes if owner[node] == unit], passed)
        given = passed


def _is_copied(node: fx.Node, trained: Collection[str]) -> bool:
    """Return whether a node is recomputed by each unit that needs it, as sizes and constants are."""
    if node.op == "get_attr":
        return not _is_trained(node, trained)
    computed = node.op in ("call_function", "call_method")
    return computed and not any(isinstance(each, Tensor) for each in tree_leaves(node.meta[_VALUE]))


def _is_trained(node: fx.Node, trained: Collection[str]) -> bool:
    """Return whether a node's layer or attribute holds a parameter or buffer that training changes."""
    path = str(node.target)
    return any(name == path or name.startswith(f"{path}.") for name in trained)


def _assign_nodes_to_units(
    nodes: Sequence[fx.Node], copied: Collection[fx.Node], trained: Collection[str]
) -> tuple[dict[fx.Node, int], list[str]]:
    """Return the index of the unit that each node belongs to, and the names of the units.

    Units are merged so that all uses of a trained layer, and all uses of a non-tensor result, lie in one unit.
    """
    owner, layers, first = dict[fx.Node, int](), list[str](), dict[str, int]()
    joined = set[int]()  # units that belong to the one before
    for node in nodes:
        path = str(node.target)
        if _is_layer(node) and path not in first:
            layers.append(path)
        owner[node] = unit = max(0, len(layers) - 1)
        if _is_layer(node) or node.op == "get_attr":
            first.setdefault(path, unit)
            if _is_trained(node, trained):
                since = min(start for other, start in first.items() if _overlap(path, other))
                joined |= set(range(since + 1, unit + 1))
        for each in node.all_input_nodes:
            if each not in copied and not isinstance(each.meta[_VALUE], Tensor):
                joined |= set(range(owner[each] + 1, unit + 1))
    kept = [unit for unit in range(max(1, len(layers))) if unit not in joined]
    number = {unit: sum(start <= unit for start in kept) - 1 for unit in range(max(1, len(layers)))}
    return {node: number[unit] for node, unit in owner.items()}, [
        layers[unit] if layers else "forward" for unit in kept
    ]


def _overlap(path: str, other: str) -> bool:
    """Return whether two layers or attributes are the same, or one contains the other."""
    return f"{path}.".startswith(f"{other}.") or f"{other}.".startswith(f"{path}.")


def _inputs_from_earlier_units(
    node: fx.Node, unit: int, owner: Mapping[fx.Node, int], copied: Collection[fx.Node]
) -> set[fx.Node]:
    """Return the tensors of earlier units that a unit needs for a node."""
    found = set[fx.Node]()
    for each in node.all_input_nodes:
        if owner[each] != unit:
            found |= _inputs_from_earlier_units(each, unit, owner, copied) if each in copied else {each}
    return found


def _build_unit_graph(given: Sequence[fx.Node], own: Sequence[fx.Node], passed: Sequence[fx.Node]) -> fx.Graph:
    """Build the `fx` graph of one unit.

    Args:
        given: the nodes that are the unit's inputs.
        own: the nodes that the unit computes.
        passed: the nodes that the unit returns; the last unit returns the model's result instead.
    """
    graph, new = fx.Graph(), dict[fx.Node, fx.Node]()
    for node in given:
        new[node] = graph.placeholder(str(node.target) if node.op == "placeholder" else node.name)

    def copy(node: fx.Node) -> fx.Node:
        """Copy a node and its missing inputs into the unit's graph, once each."""
        if node not in new:
            new[node] = graph.node_copy(node, copy)
        return new[node]

    for node in own:
        if node.op == "output":
            graph.output(fx.map_arg(node.args[0], copy))
            return graph
        copy(node)
    outputs = tuple(map(copy, passed))
    graph.output(outputs if len(outputs) != 1 else outputs[0])
    return graph

"""Units of a model whose forward method does more than to apply its layers in order, found by tracing it.

The method is followed on torch's device "meta" with `torch.fx`; layers are traced as calls, whatever they do inside. A
unit begins with each layer, and holds what the method computes until the next one. It takes the tensors that it or a
later unit needs, and returns those that later units need: a connection past a layer goes through the layer's unit.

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
from torch.utils import _pytree

from quorate.core.errors import QuorateError, RecipeError
from quorate.tasks.units import Chain, named
from quorate.training.gradient import describe_exception

_VALUE = "value"  # of a node, on the device "meta"
_INSTEAD = "an `nn.Sequential` of its layers, or `quorate.tasks.units.Units`, as the task's model"


class Untraceable(RecipeError):
    """A forward method whose units can't be found."""


@dataclass(frozen=True)
class ModelGraph:
    """The units of a model, by the name of the first layer of each, in their order.

    Args:
        graphs: of the units; they name layers and parameters as the model does.
    """

    graphs: Mapping[str, fx.Graph]

    @property
    def names(self) -> Sequence[str]:
        """The names of the units, in their order."""
        return list(self.graphs)

    def unit(self, model: nn.Module, name: str) -> nn.Module:
        """Return a unit, as a module that shares the layers of a model, under the names that they have there.

        Args:
            model: the whole one, or `part`.
        """
        return fx.GraphModule(model, self.graphs[name])

    def part(self, model: nn.Module, names: Collection[str]) -> Chain:
        """Return the layers and parameters that some units use, under the names that they have in the model."""
        nodes = [node for name in names for node in self.graphs[name].nodes]
        chain = named({str(node.target): model.get_submodule(str(node.target)) for node in nodes if _is_layer(node)})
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
    """Find the units of a model on the device "meta".

    A layer with more than half of the parameters is followed inside, if that is possible.

    Args:
        example: inputs: a tensor, several in a tuple, or a mapping of keyword arguments.
        trained: names of the parameters and buffers that training changes.

    Raises:
        Untraceable: if what the method does depends on the data, or on whether the model is trained.
    """
    modes = [(module, module.training) for module in model.modules()]
    try:
        entered, found = list[str](), _in_both_modes(model, example, ())
        while (largest := _largest(model, found)) is not None:
            entered.append(largest)
            try:
                found = _in_both_modes(model, example, entered)
            except Untraceable:
                break
    finally:
        for module, mode in modes:
            module.training = mode
    (result,) = found.output_node().args
    if not isinstance(result, fx.Node) or not isinstance(result.meta[_VALUE], Tensor):
        raise Untraceable(
            f"`{type(model).__name__}.forward` returns several values, but a model that is cut must return one tensor",
            "a module that calls it and returns the tensor that the loss takes",
        )
    paths = [str(node.target) for node in found.nodes if node.op in ("call_module", "get_attr")]
    unused = [name for name in trained if not any(name == path or name.startswith(f"{path}.") for path in paths)]
    if unused:
        raise Untraceable(
            f"`{type(model).__name__}.forward` does not use `{min(unused)}`, which so belongs to no part of the model",
            "leave it out, or freeze it by `requires_grad_(False)`",
        )
    return ModelGraph(dict(_divided(found, trained)))


def _in_both_modes(model: nn.Module, example: Any, entered: Collection[str]) -> fx.Graph:
    """Return the graph of a model, which is the same in training and in evaluation."""
    model.eval()
    evaluated = _graph(model, example, entered)
    model.train()
    trained = _graph(model, example, entered)
    if _steps(evaluated) != _steps(trained):
        raise Untraceable(
            f"`{type(model).__name__}.forward` does other things in training than in evaluation, so it can't be cut",
            "layers that know the mode, such as `nn.Dropout` instead of `functional.dropout`",
        )
    return trained


def _graph(model: nn.Module, example: Any, entered: Collection[str]) -> fx.Graph:
    tracer = _Tracer(example, entered)
    try:
        graph = tracer.trace(model)
    except QuorateError:
        raise
    except Exception as error:
        raise Untraceable(
            f"`{type(model).__name__}.forward` can't be followed, so the model can't be cut:"
            f" {describe_exception(error)}",
            _INSTEAD,
        ) from error
    for node in graph.nodes:
        if node.op == "get_attr" and str(node.target).startswith("_tensor_constant"):
            raise Untraceable(
                f"`{type(model).__name__}.forward` makes a tensor on no device of its inputs, so it can't be cut",
                "`self.register_buffer` for a constant, or `device=x.device`",
            )
    return graph


class _Tracer(fx.Tracer):
    """Records calls of layers and functions, and computes each on the device "meta" at once.

    So the sizes of tensors are known, and the method may ask for them.
    """

    def __init__(self, example: Any, entered: Collection[str]) -> None:
        super().__init__()
        self._entered, self._computing = entered, False
        several = example if isinstance(example, tuple) else (example,)
        self._inputs = dict(example) if isinstance(example, Mapping) else {f"x{i}": x for i, x in enumerate(several)}
        self._by_name = isinstance(example, Mapping)

    def create_args_for_root(self, root_fn: Any, is_module: bool, concrete_args: Any = None) -> tuple[Any, list[Any]]:
        given = {name: self.create_proxy("placeholder", name, (), {}) for name in self._inputs}

        def forward(model: nn.Module) -> Any:
            return root_fn(model, **given) if self._by_name else root_fn(model, *given.values())

        return forward, [self.root]

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        return not isinstance(m, nn.Sequential) and module_qualified_name not in self._entered

    def call_module(self, m: nn.Module, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        return forward(*args, **kwargs) if self._computing else super().call_module(m, forward, args, kwargs)

    def getattr(self, attr: str, attr_val: Any, parameter_proxy_cache: dict[str, Any]) -> Any:
        return attr_val if self._computing else super().getattr(attr, attr_val, parameter_proxy_cache)

    def create_node(self, kind: str, target: Any, *args: Any, **named: Any) -> fx.Node:
        node = super().create_node(kind, target, *args, **named)
        self._computing = True
        try:
            node.meta[_VALUE] = self._value(node)
        finally:
            self._computing = False
        return node

    @torch.no_grad()
    def _value(self, node: fx.Node) -> Any:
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
        value = obj.node.meta[_VALUE]
        if isinstance(value, Tensor):
            raise Untraceable(
                f"`{type(self.root).__name__}.forward` decides by the values of a tensor what to do, so the model"
                " can't be cut",
                "a module of its own for the decision and what follows from it, which then stay in one part",
            )
        return bool(value)

    def iter(self, obj: fx.Proxy) -> Iterator[Any]:
        value = obj.node.meta[_VALUE]
        if isinstance(value, Tensor):
            return super().iter(obj)
        return iter([operator.getitem(obj, position) for position in range(len(value))])


def _attribute(model: nn.Module, path: str) -> Any:
    *inner, last = path.split(".")
    return getattr(model.get_submodule(".".join(inner)), last)


def _is_layer(node: fx.Node) -> bool:
    return node.op == "call_module"


def _largest(model: nn.Module, graph: fx.Graph) -> str | None:
    """Return the layer that has more than half of the parameters, and layers of its own."""
    total = sum(each.numel() for each in model.parameters())
    for name in {str(node.target) for node in graph.nodes if _is_layer(node)}:
        layer = model.get_submodule(name)
        followed = not type(layer).__module__.startswith("torch.nn") and any(True for _ in layer.children())
        if followed and 2 * sum(each.numel() for each in layer.parameters()) > total:
            return name
    return None


def _steps(graph: fx.Graph) -> list[str]:
    return [f"{node.op} {node.target} {node.args} {node.kwargs}" for node in graph.nodes]


# From one graph to those of the units


def _divided(graph: fx.Graph, trained: Collection[str]) -> Iterator[tuple[str, fx.Graph]]:
    """Yield the name and the graph of each unit."""
    nodes, copied = list(graph.nodes), {node for node in graph.nodes if _is_copied(node, trained)}
    owner, names = _owners(nodes, copied, trained)
    needed = [set[fx.Node]() for _ in names]
    for node in nodes:
        needed[owner[node]] |= _from_before(node, owner[node], owner, copied)
    given = [node for node in nodes if node.op == "placeholder"]
    for unit, name in enumerate(names):
        later = set[fx.Node]().union(*needed[unit + 1 :])
        passed = [node for node in nodes if node in later and owner[node] <= unit]
        yield name, _graph_of(given, [node for node in nodes if owner[node] == unit], passed)
        given = passed


def _is_copied(node: fx.Node, trained: Collection[str]) -> bool:
    """Return whether each unit that needs a value computes it by itself: sizes, constants, and the like."""
    if node.op == "get_attr":
        return not _is_trained(node, trained)
    computed = node.op in ("call_function", "call_method")
    return computed and not any(isinstance(each, Tensor) for each in _pytree.tree_leaves(node.meta[_VALUE]))


def _is_trained(node: fx.Node, trained: Collection[str]) -> bool:
    path = str(node.target)
    return any(name == path or name.startswith(f"{path}.") for name in trained)


def _owners(
    nodes: Sequence[fx.Node], copied: Collection[fx.Node], trained: Collection[str]
) -> tuple[dict[fx.Node, int], list[str]]:
    """Return the number of the unit that each node belongs to, and the names of the units.

    What has parameters is in one unit, even if it is used several times, and so are results that are no tensor.
    """
    owner, layers, first = dict[fx.Node, int](), list[str](), dict[str, int]()
    joined = set[int]()  # units that belong to the one before
    for node in nodes:
        path = str(node.target)
        if _is_layer(node) and path not in first:
            layers.append(path)
        owner[node] = unit = max(0, len(layers) - 1)
        if _is_layer(node) or node.op == "get_attr":
            since = first.setdefault(path, unit)
            if _is_trained(node, trained):
                joined |= set(range(since + 1, unit + 1))
        for each in node.all_input_nodes:
            if each not in copied and not isinstance(each.meta[_VALUE], Tensor):
                joined |= set(range(owner[each] + 1, unit + 1))
    kept = [unit for unit in range(max(1, len(layers))) if unit not in joined]
    number = {unit: sum(start <= unit for start in kept) - 1 for unit in range(max(1, len(layers)))}
    return {node: number[unit] for node, unit in owner.items()}, [
        layers[unit] if layers else "forward" for unit in kept
    ]


def _from_before(node: fx.Node, unit: int, owner: Mapping[fx.Node, int], copied: Collection[fx.Node]) -> set[fx.Node]:
    """Return the tensors of earlier units that a unit needs for a node."""
    found = set[fx.Node]()
    for each in node.all_input_nodes:
        if owner[each] != unit:
            found |= _from_before(each, unit, owner, copied) if each in copied else {each}
    return found


def _graph_of(given: Sequence[fx.Node], own: Sequence[fx.Node], passed: Sequence[fx.Node]) -> fx.Graph:
    """Return the graph of a unit.

    Args:
        given: the tensors that it takes.
        own: what it computes.
        passed: the tensors that it returns; the last unit has the result of the model.
    """
    graph, new = fx.Graph(), dict[fx.Node, fx.Node]()
    for node in given:
        new[node] = graph.placeholder(str(node.target) if node.op == "placeholder" else node.name)

    def copy(node: fx.Node) -> fx.Node:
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

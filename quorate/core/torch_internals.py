"""The private interfaces of PyTorch that Quorate uses, which any release of PyTorch may change.

A missing member is an error: at import, or at its use if the check needs a slow import or a certain object.
`tests/core/test_torch_internals.py` tests the behaviour that is needed of each.
"""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from datetime import timedelta
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn.modules import batchnorm, conv, dropout
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, SequentialLR

from quorate.core.library_versions import is_older, make_missing_error, require_attributes, require_supported

if TYPE_CHECKING:
    from torch._C._distributed_c10d import Store
    from torch._subclasses.fake_tensor import FakeTensorMode

require_supported("all features of Quorate", "torch")
require_attributes(
    "torch",
    torch,
    "nn.Module._call_impl",
    "nn.MultiheadAttention._reset_parameters",
    "nn.modules.module._WrappedHook",
    "nn.modules.batchnorm._NormBase._check_input_dim",
    "nn.modules.batchnorm._BatchNorm",
    "nn.modules.conv._ConvNd",
    "nn.modules.dropout._DropoutNd",
    "nn.parallel.DistributedDataParallel._pre_forward",
    "nn.parallel.DistributedDataParallel._post_forward",
    "nn.parallel.DistributedDataParallel._get_active_ddp_module",
    "nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model",
    "optim.lr_scheduler.LRScheduler._get_lr_called_within_step",
    "optim.lr_scheduler.CosineAnnealingLR._get_closed_form_lr",
    "utils.data.dataloader._BaseDataLoaderIter",
    "overrides._get_current_function_mode",
    "overrides._pop_mode_temporarily",
    "utils._python_dispatch.TorchDispatchMode",
    "utils._pytree.tree_flatten",
    "utils._pytree.tree_leaves",
    "utils._pytree.tree_map",
    "utils._pytree.tree_map_only",
    "utils._pytree.tree_unflatten",
    "utils._foreach_utils._foreach_supported_types",
    "_subclasses.fake_tensor.FakeTensorMode",
    "_subclasses.fake_tensor.DataDependentOutputException",
    "_subclasses.fake_tensor.DynamicOutputShapeException",
    "autograd.Variable._execution_engine.queue_callback",
    "autograd._engine_run_backward",
    "_C._functions.NllLossBackward0._saved_total_weight",
    "_C._functions.NllLossBackward0._saved_reduction",
    "_C._functions.NllLossBackward0._input_metadata",
    "_C._functions.NllLossBackward0._raw_saved_total_weight",
    "_C._functions.MulBackward0._saved_self",
    "_C._functions.MmBackward0._saved_mat2",
    "_C._functions.NllLoss2DBackward0._saved_total_weight",
    "_C._functions.DivBackward0._saved_other",
    "Tensor._backward_hooks",
    "Tensor._base",
    "Tensor._make_subclass",
    "Tensor._make_wrapper_subclass",
    "Tensor._post_accumulate_grad_hooks",
    "Tensor._values",
    "Tensor._version",
    "UntypedStorage._cdata",
    "ops.aten._to_copy",
    "ops.aten._unsafe_view",
    "_C.DisableTorchFunction",
    "_C.DisableTorchFunctionSubclass",
    "_C._autograd._top_saved_tensors_default_hooks",
    "_C._are_functorch_transforms_active",
    "_C._functorch._add_batch_dim",
    "_C._functorch._unwrap_batched",
    "_C._functorch.maybe_current_level",
    "_C._current_graph_task_id",
    "_C._disabled_torch_function_impl",
    "_amp_foreach_non_finite_check_and_unscale_",
    "_foreach_copy_",
    "_foreach_div_",
    "_foreach_mul",
    "_foreach_mul_",
    "_foreach_norm",
    "_foreach_zero_",
)
if not is_older("torch", "2.11"):
    require_attributes("torch", torch, "utils._python_dispatch.TorchDispatchMode._should_skip_dynamo")
if find_spec("torch._dynamo") is None:  # importing it takes seconds
    raise make_missing_error("torch", "torch._dynamo")

from torch._subclasses import fake_tensor  # noqa: E402
from torch.utils import _foreach_utils, _python_dispatch, _pytree  # noqa: E402

TENSOR_TABLES = ("_parameters", "_buffers")
CHILD_TABLE = "_modules"
"""The attributes in which a module keeps its own tensors, and its children."""
HOOK_TABLE = "_hooks"
"""Is part of the name of each attribute in which a module or an optimizer keeps hooks, or their options."""
MODULE_CALL = "_call_impl"
"""The method that runs a module's hooks and its `forward`; the name of a compiled copy ends in the same way."""
DDP_IGNORED = "_ddp_params_and_buffers_to_ignore"
"""The attribute in which a module may name the tensors that `DistributedDataParallel` leaves alone."""


def _require_module_attributes() -> None:
    module = nn.Module()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, [])
    hooks = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
    require_attributes("torch", module, *TENSOR_TABLES, CHILD_TABLE, *hooks, "_non_persistent_buffers_set", DDP_IGNORED)


_require_module_attributes()


def _import_private(name: str, *members: str) -> ModuleType:
    """Import a module of PyTorch that `import torch` leaves out, and require some of its members."""
    if find_spec(name) is None:
        raise make_missing_error("torch", name)
    module = import_module(name)
    require_attributes("torch", module, *members)
    return module


# Other libraries derive their layers from these bases, so that a list of the public classes would miss some.
AnyBatchNorm = batchnorm._BatchNorm
AnyBatchOrInstanceNorm = batchnorm._NormBase
AnyConvolution = conv._ConvNd
AnyDropout = dropout._DropoutNd

TorchDispatchMode = _python_dispatch.TorchDispatchMode


class EagerDispatchMode(TorchDispatchMode):
    """A dispatch mode for which PyTorch does not import its compiler, only to disable it; that takes two seconds."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


tree_flatten = _pytree.tree_flatten
tree_leaves = _pytree.tree_leaves
tree_map = _pytree.tree_map
tree_map_only = _pytree.tree_map_only
tree_unflatten = _pytree.tree_unflatten

# For subclasses of `Tensor`.
make_subclass = Tensor._make_subclass
make_wrapper_subclass = Tensor._make_wrapper_subclass
disabled_torch_function = torch._C._disabled_torch_function_impl
DisableTorchFunction = torch._C.DisableTorchFunction
DisableTorchFunctionSubclass = torch._C.DisableTorchFunctionSubclass

# What `__torch_function__` and `__torch_dispatch__` receive as their function.
foreach_zero_ = torch._foreach_zero_
foreach_mul = torch._foreach_mul
foreach_mul_ = torch._foreach_mul_
foreach_div_ = torch._foreach_div_
check_and_unscale_ = torch._amp_foreach_non_finite_check_and_unscale_
get_sparse_values = Tensor._values  # also of a tensor that is not coalesced
get_view_base: Callable[[Tensor], Tensor | None] = Tensor._base.__get__  # type: ignore[union-attr]
aten_to_copy = torch.ops.aten._to_copy
aten_unsafe_view = torch.ops.aten._unsafe_view

is_within_func_transform = torch._C._are_functorch_transforms_active
get_calling_ddp: Callable[[], DistributedDataParallel | None] = DistributedDataParallel._get_active_ddp_module

TWISTER_WORDS = 624
_TWISTER_OFFSET = 24  # bytes before the words in `CPUGeneratorImplStateLegacy`, which stores each in 8 bytes


def set_twister_words(generator: torch.Generator, words: Tensor) -> None:
    """Replace the Mersenne Twister's state in a CPU generator by words (624,) of 32 bits, given as int64."""
    state = generator.get_state()
    state[_TWISTER_OFFSET : _TWISTER_OFFSET + 8 * TWISTER_WORDS] = words.view(torch.uint8)
    generator.set_state(state)


def leave_function_mode(mode: object) -> AbstractContextManager[Any]:
    """Return a context without a mode of torch functions, if that is the innermost one."""
    overrides: Any = torch.overrides
    return overrides._pop_mode_temporarily() if overrides._get_current_function_mode() is mode else nullcontext()


def get_vmap_level() -> int:
    """Return the number of the innermost transform of `torch.func` that is running; 0 outside of one."""
    return torch._C._functorch.maybe_current_level() or 0


def unwrap_batched(tensor: Tensor, level: int) -> tuple[Tensor, int | None]:
    """Return the tensor behind one within `torch.vmap`, and its mapped axis; None if it has none."""
    return torch._C._functorch._unwrap_batched(tensor, level)


def wrap_batched(tensor: Tensor, level: int) -> Tensor:
    """Return the tensor within `torch.vmap` that maps the first axis of a plain one."""
    return torch._C._functorch._add_batch_dim(tensor, 0, level)


def get_schema(operator: Any) -> Any:
    """Return the `FunctionSchema` of an operator that a dispatch mode gets."""
    return operator._schema


def get_storage_id(tensor: Tensor) -> int:
    """Return a number that all views of a storage share; unlike its address, it exists on the device "meta"."""
    return int(tensor.untyped_storage()._cdata)


def count_writes(tensor: Tensor) -> int:
    """Return how often a tensor was changed in place, also on the device "meta"."""
    return tensor._version


def copy_each(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copy each source into its target; on a GPU, with few kernels."""
    # On CUDA, some releases take the dtype of the first target for all (pull request 173531 of PyTorch).
    groups: dict[tuple[torch.dtype, torch.dtype], tuple[list[Tensor], list[Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        group = groups.setdefault((target.dtype, source.dtype), ([], []))
        group[0].append(target)
        group[1].append(source)
    for group in groups.values():
        torch._foreach_copy_(*group)


def sum_magnitudes_of_each(tensors: list[Tensor]) -> list[Tensor]:
    """Return the sum of each tensor's absolute values, in at least float32; on a GPU, with few kernels."""
    is_narrow = all(each.dtype in (torch.float32, torch.float16, torch.bfloat16) for each in tensors)
    return list(torch._foreach_norm(tensors, 1, dtype=torch.float32 if is_narrow else None))


@cache
def get_onednn_linear() -> Any:
    """Return oneDNN's operator for a linear layer; its overload `binary` adds a tensor to the result."""
    require_attributes("torch", torch, "ops.mkldnn._linear_pointwise.binary")
    return torch.ops.mkldnn._linear_pointwise


def make_fake_mode() -> FakeTensorMode:
    """Return a context in which new tensors have shapes but no memory; they can be combined with real ones."""
    mode: FakeTensorMode = fake_tensor.FakeTensorMode(allow_non_fake_inputs=True)
    return mode


NEEDS_VALUES = (fake_tensor.DataDependentOutputException, fake_tensor.DynamicOutputShapeException)
"""The errors of operators that can't run on fake tensors."""
FAKE_TENSOR_LOGGER = fake_tensor.__name__


def has_gradient_hooks(tensor: Tensor) -> bool:
    """Return whether `register_hook` has given a tensor a hook."""
    return bool(tensor._backward_hooks)


def has_accumulation_hooks(tensor: Tensor) -> bool:
    """Return whether `register_post_accumulate_grad_hook` has given a tensor a hook."""
    return bool(tensor._post_accumulate_grad_hooks)


def get_parameter_table(module: nn.Module) -> Mapping[str, nn.Parameter | None]:
    """Return a module's own parameters, including those that are None or tied; TorchScript's is no `dict`."""
    return module._parameters


def get_buffer_table(module: nn.Module) -> Mapping[str, Tensor | None]:
    """Return a module's own buffers in the same way."""
    return module._buffers


def get_child_table(module: nn.Module) -> Mapping[str, nn.Module | None]:
    """Return a module's children in the same way."""
    return module._modules


def is_persistent(module: nn.Module, buffer: str) -> bool:
    """Return whether a module's buffer is part of its `state_dict`."""
    return buffer not in module._non_persistent_buffers_set


def copy_with_parameters(module: nn.Module, parameters: Mapping[str, nn.Parameter | None]) -> nn.Module:
    """Return a shallow copy of a module that has only these parameters of its own."""
    copied = copy.copy(module)
    copied._parameters = dict(parameters)
    return copied


def copy_with_children(module: nn.Module, children: Mapping[str, nn.Module]) -> nn.Module:
    """Return a shallow copy of a module in which some children are replaced."""
    copied = copy.copy(module)
    copied._modules = {**module._modules, **children}
    return copied


def has_call_hooks(module: nn.Module) -> bool:
    """Return whether a module has hooks for its forward or its backward pass."""
    return any((module._forward_hooks, module._forward_pre_hooks, module._backward_hooks, module._backward_pre_hooks))


def unwrap_hook(hook: Any) -> Any:
    """Return the function that was registered, given an entry of a module's table of hooks."""
    return hook.hook if type(hook) is nn.modules.module._WrappedHook else hook


def find_initializer(module: nn.Module) -> Any:
    """Return the method that draws a module's parameters, which is private in attention layers; None if it has none."""
    return getattr(module, "reset_parameters", getattr(module, "_reset_parameters", None))


def get_padding_sizes(convolution: nn.Module) -> list[int]:
    """Return the padding at the end of each spatial axis, also if it was given as "same" or "valid"."""
    require_attributes("torch", convolution, "_reversed_padding_repeated_twice")
    return list(vars(convolution)["_reversed_padding_repeated_twice"][::-2])


def check_input_dimensions(batch_norm: Any, inputs: Tensor) -> None:
    """Raise what a BatchNorm layer's `forward` raises for inputs with the wrong number of axes."""
    batch_norm._check_input_dim(inputs)


COMPILED_CHILD = "_orig_mod"
"""The name of the module within the wrapper that `torch.compile` returns."""


def find_compiled_child(module: nn.Module) -> nn.Module | None:
    """Return the module within a wrapper of `torch.compile`; None for any other module."""
    if type(module).__name__ == "OptimizedModule" and type(module).__module__.startswith("torch."):
        require_attributes("torch", module, COMPILED_CHILD)
    return module._modules.get(COMPILED_CHILD) if isinstance(module._modules, dict) else None


def get_uncompiled_name(name: str) -> str:
    """Return the name that a tensor or a layer would have in its model without `torch.compile`."""
    return ".".join(each for each in name.split(".") if each != COMPILED_CHILD)


def is_compiler_imported() -> bool:
    """Return False if nothing can have been compiled; calling `torch.compiler` would then take seconds to import it."""
    return "torch._dynamo" in sys.modules


def _get_untraced_classes() -> set[type]:
    config = _import_private("torch._dynamo.config", "nontraceable_tensor_subclasses")
    return config.nontraceable_tensor_subclasses  # type: ignore[no-any-return]


def register_tensor_subclass(subclass: type[Tensor], base: type[Tensor]) -> None:
    """Let `torch.compile` break its graph at a subclass, and let clipping and optimizers treat it like its base."""
    _get_untraced_classes().add(subclass)
    if base in _foreach_utils._foreach_supported_types:  # they test the exact type
        _foreach_utils._foreach_supported_types.append(subclass)


def unregister_tensor_subclass(subclass: type[Tensor]) -> None:
    """Undo `register_tensor_subclass`."""
    _get_untraced_classes().discard(subclass)
    if subclass in _foreach_utils._foreach_supported_types:
        _foreach_utils._foreach_supported_types.remove(subclass)


def has_step_hooks(optimizer: Any) -> bool:
    """Return whether an object has the tables of hooks that `Optimizer.__init__` creates."""
    tables = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")
    if all(hasattr(optimizer, each) for each in tables):
        return True
    require_attributes("torch", torch.optim.SGD([torch.zeros(())]), *tables)
    return False


def run_post_hook_first(optimizer: Any, hook_id: int) -> None:
    """Move one of the hooks that run after an optimizer's step before all others."""
    optimizer._optimizer_step_post_hooks.move_to_end(hook_id, last=False)


def is_last_pre_hook(optimizer: Any, hook_id: int) -> bool:
    """Return whether a hook is the last of those that run before an optimizer's step."""
    return bool(next(reversed(optimizer._optimizer_step_pre_hooks)) == hook_id)


def unscales_in_step(optimizer: Any) -> bool:
    """Return whether a `GradScaler` calls `step` even after an overflow. Only fused optimizers have this attribute."""
    return bool(getattr(optimizer, "_step_supports_amp_scaling", False))


CREATE_OPTIMIZER_STATE, LOAD_OPTIMIZER_STATE = "_init_optim_state", "_load_optim_state_dict"
"""The functions of `torch.distributed.checkpoint.state_dict` that step a new optimizer once, and load optimizers."""
CHECKPOINTER_MODULE = "torch.distributed.checkpoint._async_process_executor"
CHECKPOINTER_PROCESS = "_AsyncCheckpointProcess"
"""The class in that module whose `save` pickles its arguments, such as `planner`, for another interpreter."""
WITHIN_SCHEDULER_STEP = "_get_lr_called_within_step"
"""The attribute of a scheduler without which its `get_lr` warns."""


def list_inner_schedulers(scheduler: Any) -> Sequence[Any]:
    """Return the schedulers that a scheduler combines."""
    if isinstance(scheduler, SequentialLR | ChainedScheduler):
        require_attributes("torch", scheduler, "_schedulers")
    return tuple(getattr(scheduler, "__dict__", {}).get("_schedulers", ()))


def get_last_milestone(scheduler: Any) -> int:
    """Return the calls after which a scheduler that combines others changes to its last one; 0 if all run at once."""
    if isinstance(scheduler, SequentialLR):
        require_attributes("torch", scheduler, "_milestones")
    return int(max(vars(scheduler).get("_milestones", ()), default=0))


def is_before_first_call(scheduler: Any) -> bool:
    """Return whether only its constructor has called a scheduler. One with a `step` of its own may not count calls."""
    if getattr(type(scheduler), "step", None) is LRScheduler.step:
        require_attributes("torch", scheduler, "_step_count")
    return getattr(scheduler, "_step_count", 0) == 1


def compute_rates(scheduler: Any) -> Sequence[Any]:
    """Return the rates at a scheduler's `last_epoch`; by its closed formula if it has one, which needs no history."""
    return getattr(scheduler, "_get_closed_form_lr", scheduler.get_lr)()  # type: ignore[no-any-return]


def get_backward_pass_id() -> int:
    """Return the number of the backward pass that is running; -1 outside of one."""
    return torch._C._current_graph_task_id()


def call_after_backward(function: Callable[[], None]) -> None:
    """Call a function when the running backward pass has computed all gradients."""
    torch.autograd.Variable._execution_engine.queue_callback(function)


def has_saved_tensors_hooks() -> bool:
    """Return whether hooks get the tensors that autograd saves now, as within a checkpoint."""
    return torch._C._autograd._top_saved_tensors_default_hooks(True) is not None


@cache
def _list_saved_names(kind: Any) -> list[str]:
    return [each for each in dir(kind) if each.startswith("_raw_saved_")]


def release_saved_tensors(node: Any) -> None:
    """Drop the tensors that a node of autograd has saved, unless they are gone, or have hooks already."""
    for name in _list_saved_names(node.__class__):
        with suppress(RuntimeError):
            saved = getattr(node, name)
            for each in saved if isinstance(saved, tuple) else [saved]:
                with suppress(RuntimeError):
                    each.register_hooks(lambda tensor: None, lambda nothing: nothing)


RUN_BACKWARD = "_engine_run_backward"
"""The function of `torch.autograd` that runs each backward pass; it takes the outputs, their gradients, and
`retain_graph`, and has the keyword `accumulate_grad`.
"""


def get_output_shape(node: Any, output: int) -> tuple[int, ...]:
    """Return the shape of a tensor that a node of an autograd graph has computed; () for a nested one."""
    metadata = node._input_metadata[output]
    return () if metadata.is_nested_tensor else tuple(metadata.shape)


def has_saved(node: Any, name: str) -> bool:
    """Return whether a node of an autograd graph keeps a value, such as "total_weight", for its backward pass."""
    return hasattr(type(node), f"_saved_{name}")


def read_saved_number(node: Any, name: str) -> float | None:
    """Return such a value; None if it is freed, or if a hook keeps it, which may give it back only once."""
    if getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", None) is not None:
        return None
    try:
        value = getattr(node, f"_saved_{name}", None)
        return None if value is None else float(value.detach() if isinstance(value, Tensor) else value)
    except RuntimeError:
        return None


LoaderIterator: Any = torch.utils.data.dataloader._BaseDataLoaderIter
"""The class whose `__next__` loads each batch of any `DataLoader`."""


def count_loaded_batches(iterator: Any) -> int:
    """Return the batches that a `DataLoader` has yielded in its present pass."""
    return int(iterator._num_yielded)


def has_loaded_batches(iterator: Any) -> bool:
    """Return whether an iterator, which may be half constructed, has begun a pass."""
    if "_num_yielded" in vars(iterator):
        return bool(iterator._num_yielded)
    complete = iter(torch.utils.data.DataLoader(range(0), generator=torch.Generator()))  # type: ignore[arg-type]
    require_attributes("torch", complete, "_num_yielded")
    return False


def forget_iterator(loader: Any) -> None:
    """Let a `DataLoader` with persistent processes start new ones for its next pass."""
    require_attributes("torch", loader, "_iterator")
    loader._iterator = None


def get_index_sampler(iterator: Any) -> Any:
    """Return the sampler that gives a `DataLoader`, or its iterator, the indices of each item."""
    return iterator._index_sampler


def get_dataset(iterator: Any) -> Any:
    """Return the data set of a `DataLoader`'s iterator."""
    return iterator._dataset


def rebuild_loader(iterator: Any) -> torch.utils.data.DataLoader[Any]:
    """Return a `DataLoader` that loads as the one did from which an iterator comes."""
    settings = ("_auto_collation", "_drop_last", "_num_workers", "_collate_fn", "_pin_memory", "_timeout")
    require_attributes("torch", iterator, "_index_sampler", "_dataset", *settings)
    sampler = iterator._index_sampler
    order = {"batch_sampler": sampler} if iterator._auto_collation else {"sampler": sampler, "batch_size": None}
    if isinstance(iterator._dataset, torch.utils.data.IterableDataset):
        order = {"batch_size": getattr(sampler, "batch_size", None), "drop_last": iterator._drop_last}
    return torch.utils.data.DataLoader(
        iterator._dataset,
        num_workers=iterator._num_workers,
        collate_fn=iterator._collate_fn,
        pin_memory=iterator._pin_memory,
        timeout=iterator._timeout,
        worker_init_fn=iterator._worker_init_fn if iterator._num_workers else None,
        **order,
    )


def restart_loading(iterator: Any) -> None:
    """Let an iterator with processes of its own begin its pass again, with new seeds from the global generator."""
    if iterator._num_workers and not iterator._persistent_workers:
        loader = rebuild_loader(iterator)
        iterator._shutdown_workers()
        iterator.__init__(loader)


def redirect_loading(iterator: Any, loader: Any, load: Callable[[], Any]) -> None:
    """Let a `DataLoader`'s iterator yield the results of a function, and end its processes, even persistent ones."""
    require_attributes("torch", iterator, "_next_data", "_num_workers")
    iterator._next_data = load
    if iterator._num_workers:
        iterator._shutdown_workers()
        forget_iterator(loader)


DDP_BEFORE_FORWARD, DDP_AFTER_FORWARD = "_pre_forward", "_post_forward"
"""The methods in which `DistributedDataParallel` broadcasts buffers, and prepares to average gradients."""


def has_python_reducer(wrapper: Any) -> bool:
    """Return whether a DDP wrapper reads `require_backward_grad_sync` in the backward pass, not the forward pass."""
    return bool(wrapper._use_python_reducer)


def is_joining(joinable: Any) -> bool:
    """Return whether an enabled `Join` has been created for a DDP wrapper, which then communicates in each call."""
    return bool(joinable._join_config.enable)


def set_joining(joinable: Any, enable: bool) -> None:
    """Change the result of `is_joining`."""
    joinable._join_config = joinable._join_config._replace(enable=enable)


def throws_on_early_termination(joinable: Any) -> bool:
    """Return the argument `throw_on_early_termination` of a DDP wrapper's `Join`."""
    return bool(joinable._join_config.throw_on_early_termination)


def divides_by_all_ranks(wrapper: Any) -> bool:
    """Return the argument `divide_by_initial_world_size` of a DDP wrapper's `Join`."""
    return bool(wrapper._divide_by_initial_world_size)


def list_joinables(join: Any) -> list[tuple[Any, Any]]:
    """Return the objects of a `Join`, each with its hook; none if it is disabled."""
    if not join._enable:
        return []
    return list(zip(join._joinables, join._join_hooks, strict=True))


@cache
def _get_c10d() -> Any:
    """Return the module that has the process groups; some builds of PyTorch lack it."""
    require_attributes(
        "torch",
        torch.distributed,
        "distributed_c10d._abort_process_group",
        "distributed_c10d._get_default_store",
        "distributed_c10d._resolve_process_group",
        "distributed_c10d._world.group_count",
        "distributed_c10d._world.pg_group_ranks",
        "ProcessGroup._device_types",
        "ProcessGroup._get_backend",
    )
    return torch.distributed.distributed_c10d


def get_default_store() -> Store:
    """Return the key-value store of the default process group."""
    return _get_c10d()._get_default_store()  # type: ignore[no-any-return]


def abort_process_groups() -> None:
    """Destroy all process groups without waiting for their operations."""
    _get_c10d()._abort_process_group()


def reset_group_names() -> None:
    """Reset the counter by which PyTorch names process groups."""
    _get_c10d()._world.group_count = 0


def get_default_timeout() -> float:
    """Return the timeout of the default process group in seconds; torch's default if its backend does not show it."""
    group = _get_c10d().group.WORLD
    try:
        backend = group._get_backend(group._device_types[0])
    except (IndexError, RuntimeError):  # a group of another package may have no backend
        backend = None
    if not hasattr(backend, "options"):  # as in MPI
        return float(torch.distributed.constants.default_pg_timeout.total_seconds())
    require_attributes("torch", backend, "options._timeout")
    return float(backend.options._timeout.total_seconds())


def set_group_timeout(group: Any, seconds: float) -> None:
    """Change the timeout of a process group's collectives; None stands for the default group."""
    name = "_set_pg_timeout" if is_older("torch", "2.14") else "set_timeout"
    require_attributes("torch", _get_c10d(), name)
    getattr(_get_c10d(), name)(timedelta(seconds=seconds), group)


def set_backend_timeout(backend: Any, timeout: timedelta) -> None:
    """Change the timeout of the collectives of a backend that belongs to no process group."""
    require_attributes("torch", backend, "_set_default_timeout")
    backend._set_default_timeout(timeout)


def get_source_rank(work: Any) -> int:
    """Return the rank in its group from which a completed receive has come; the public method is deprecated."""
    require_attributes("torch", work, "_source_rank")
    return int(work._source_rank())


def count_collectives(site: frozenset[int] = frozenset()) -> int | None:
    """Return the number of collective calls in all process groups so far.

    It is None if a backend does not count them, or if there is a group that this process does not belong to.

    Args:
        site: Groups that have only these ranks are left out.
    """
    members = _get_c10d()._world.pg_group_ranks
    groups = [group for group, ranks in list(members.items()) if not site.issuperset(ranks)]
    if torch.distributed.GroupMember.NON_GROUP_MEMBER in groups:
        return None
    try:
        backends = [each._get_backend(device) for each in groups for device in each._device_types]
        return sum(int(each._get_sequence_number_for_group()) for each in backends)
    except RuntimeError:
        return None
    except AttributeError as error:
        raise make_missing_error("torch", f"Backend.{error.name}") from error


def list_operator_ranks(operator: Any, args: Sequence[Any]) -> list[int]:
    """Return the ranks among which a call that a dispatch mode receives communicates; none for a local operator."""
    if operator.namespace == "c10d":  # whose first object is the group; a `ReduceOp` may follow
        boxed = next(each for each in args if isinstance(each, torch.ScriptObject))
        group = _get_c10d().ProcessGroup.unbox(boxed)
    elif operator.namespace.startswith("_c10d_functional"):  # whose last argument is a group or its name, if any is
        group = _get_c10d()._resolve_process_group(args[-1]) if isinstance(args[-1], str) else args[-1]
    else:
        return []
    c10d = _get_c10d()
    return list(c10d.get_process_group_ranks(group)) if isinstance(group, c10d.ProcessGroup) else []


def keep_recurrent_loops() -> ExitStack:
    """Return a context in which `torch.export` does not unroll LSTMs and GRUs for one length."""
    stack = ExitStack()
    if is_older("torch", "2.11"):  # which always unrolls them, so that the export gets a warning
        return stack
    names = ("register_lstm_while_loop_decomposition", "register_gru_while_loop_decomposition")
    patches = _import_private("torch.export._patches", *names)
    for operator in (torch.ops.aten.lstm.input, torch.ops.aten.gru.input):
        require_attributes("torch", operator, "_dispatch_cache")
        operator._dispatch_cache.clear()  # an earlier export leaves the unrolling kernel there
    for name in names:
        stack.enter_context(getattr(patches, name)())
    return stack


def silence_onnx_registry() -> None:
    """Keep the exporter to ONNX from warning that torchvision is not installed."""
    registry = _import_private("torch.onnx._internal.exporter._registration")
    logging.getLogger(registry.__name__).setLevel(logging.ERROR)

"""What Quorate needs of PyTorch's private interfaces; run this file first after an upgrade of PyTorch."""

import random

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Join, JoinHook

from quorate.core import torch_internals as internals

BATCH_NORMS = {"BatchNorm1d", "BatchNorm2d", "BatchNorm3d", "SyncBatchNorm"}


@pytest.mark.parametrize(
    ("base", "included", "excluded"),
    [
        (internals.AnyBatchNorm, BATCH_NORMS, {"InstanceNorm2d", "GroupNorm"}),
        (internals.AnyBatchOrInstanceNorm, BATCH_NORMS | {"InstanceNorm1d", "InstanceNorm3d"}, {"LayerNorm"}),
        (internals.AnyConvolution, {"Conv1d", "Conv2d", "Conv3d", "ConvTranspose2d"}, {"Linear"}),
        (internals.AnyDropout, {"Dropout", "Dropout2d", "AlphaDropout"}, {"Identity"}),
    ],
)
def test_base_class_covers_its_public_layers(base, included, excluded):
    assert {name for name in included | excluded if issubclass(getattr(nn, name), base)} == included


@pytest.mark.integration  # a dispatch mode imports the compiler
def test_dispatch_mode_sees_the_operators_of_a_backward_pass():
    seen = []

    class Recording(internals.TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **kwargs or {})

    loss = torch.ones((), requires_grad=True).sin()
    with Recording():
        loss.backward()
    assert torch.ops.aten.cos.default in seen


def test_tree_functions_follow_nested_containers():
    tree = {"a": (1, ["text", 2])}
    assert internals.tree_leaves(tree) == [1, "text", 2]
    assert internals.tree_map_only(int, lambda each: -each, tree) == {"a": (-1, ["text", -2])}


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_views_share_a_storage_id_and_a_count_of_writes(device):
    tensor = torch.empty(4, device=device)
    other = torch.empty(4, device=device)
    assert internals.get_storage_id(tensor[1:]) == internals.get_storage_id(tensor) != internals.get_storage_id(other)
    before = internals.count_writes(tensor)
    tensor[1:].copy_(other[1:])
    assert internals.count_writes(tensor) > before


def test_copy_each_writes_into_views():
    flat = torch.zeros(3)
    internals.copy_each(list(flat.split(2)), [torch.ones(2), torch.full((1,), 2.0)])
    assert flat.tolist() == [1, 1, 2]


@pytest.mark.integration
def test_fake_tensors_take_no_memory_and_combine_with_real_ones():
    with internals.make_fake_mode():
        huge = torch.empty(1 << 40, 2)
    assert (huge @ torch.ones(2, 3)).shape == (1 << 40, 3)


def test_each_backward_pass_has_an_id_and_calls_back_at_its_end():
    weight = torch.ones((), requires_grad=True)
    ids = []
    gradients = []

    def hook(_):
        ids.append(internals.get_backward_pass_id())
        internals.call_after_backward(lambda: gradients.append(weight.grad.item()))

    weight.register_hook(hook)
    for _ in range(2):
        (3 * weight).backward()
    assert gradients == [3, 6]
    assert len({*ids, -1}) == 3
    assert internals.get_backward_pass_id() == -1


def test_a_cross_entropy_keeps_its_denominator_and_the_shape_of_its_logits():
    logits = torch.zeros(3, 2, requires_grad=True)
    node = nn.functional.cross_entropy(logits, torch.tensor([0, 1, -100]), torch.tensor([0.5, 4.0])).grad_fn
    assert internals.has_saved(node, "reduction")
    assert internals.read_saved_number(node, "total_weight") == 4.5
    assert internals.get_output_shape(*node.next_functions[0]) == (3, 2)


def test_one_function_runs_all_backward_passes(monkeypatch):
    calls = []
    monkeypatch.setattr(torch.autograd, internals.RUN_BACKWARD, lambda *args, **kwargs: calls.append((args, kwargs)))
    loss = torch.ones((), requires_grad=True).sin()
    loss.backward(retain_graph=True)
    ((arguments, keywords),) = calls
    assert arguments[:3] == ((loss,), (1,), True)
    assert keywords["accumulate_grad"]


@pytest.mark.integration
def test_default_group_shares_its_store_and_can_be_aborted():
    store = dist.HashStore()
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        before = store.num_keys()
        internals.get_default_store().set("key", "value")
        assert store.num_keys() == before + 1
        internals.abort_process_groups()
        assert not dist.is_initialized()
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()


@pytest.mark.integration
def test_a_ddp_wrapper_surrounds_its_forward_pass_and_knows_its_join():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        wrapper = nn.parallel.DistributedDataParallel(nn.Linear(1, 1))
        assert not internals.has_python_reducer(wrapper)
        assert not internals.is_joining(wrapper)
        assert internals.list_joinables(wrapper.join(enable=False)) == []
        ((joinable, hook),) = internals.list_joinables(wrapper.join(throw_on_early_termination=True))
        assert joinable is wrapper
        assert isinstance(hook, JoinHook)
        assert internals.is_joining(wrapper)
        assert internals.throws_on_early_termination(wrapper)
        internals.set_joining(wrapper, False)
        assert Join.notify_join_context(wrapper) is None
        setattr(wrapper, internals.DDP_BEFORE_FORWARD, lambda x: ((0 * x,), {}))
        setattr(wrapper, internals.DDP_AFTER_FORWARD, lambda output: -output)
        assert wrapper(torch.ones(1)) == -wrapper.module.bias
    finally:
        dist.destroy_process_group()


def test_modules_keep_their_parts_in_dictionaries():
    layer = nn.BatchNorm1d(2)
    assert nn.Sequential(layer, layer)._modules == {"0": layer, "1": layer}
    assert vars(layer)["_parameters"]["weight"] is layer.weight
    assert vars(layer)["_buffers"]["running_mean"] is layer.running_mean


@pytest.mark.parametrize(
    ("kind", "method", "attribute"),
    [
        (nn.Identity, "register_forward_hook", "_forward_hooks"),
        (nn.Identity, "register_forward_pre_hook", "_forward_pre_hooks"),
        (nn.Identity, "register_full_backward_hook", "_backward_hooks"),
        (nn.Identity, "register_full_backward_pre_hook", "_backward_pre_hooks"),
        (nn.Parameter, "register_hook", "_backward_hooks"),
        (nn.Parameter, "register_post_accumulate_grad_hook", "_post_accumulate_grad_hooks"),
    ],
)
def test_registered_hooks_can_be_detected(kind, method, attribute):
    owner = kind()
    assert not getattr(owner, attribute)
    getattr(owner, method)(lambda *_: None)
    assert getattr(owner, attribute)


def test_a_generator_with_given_words_draws_like_pythons_mersenne_twister():
    reference = random.Random(1)
    generator = torch.Generator().manual_seed(0)
    internals.set_twister_words(generator, torch.tensor(reference.getstate()[1][:-1]))
    expected = [reference.getrandbits(32) % 2**16 for _ in range(700)]
    assert torch.randint(2**16, (700,), generator=generator).tolist() == expected


def test_a_loaders_iterator_counts_its_batches():
    iterator = iter(torch.utils.data.DataLoader(range(6), 2))
    assert type(iterator).__next__ is internals.LoaderIterator.__next__
    assert [internals.count_loaded_batches(iterator) for _ in iterator] == [1, 2, 3]

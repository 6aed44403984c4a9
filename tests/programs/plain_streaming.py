"""`streaming_sgd` written out in plain PyTorch, for all workers in one process."""

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters


def round_to_4_bits(change):
    blocks = torch.nn.functional.pad(change, (0, -len(change) % 256)).view(-1, 256)
    steps = blocks.abs().amax(1, keepdim=True).div(7).clamp(min=1e-30)
    return (blocks / steps).round().mul(steps).flatten()[: len(change)]


def round_to_2_bits(change):
    blocks = torch.nn.functional.pad(change, (0, -len(change) % 256)).view(-1, 256)
    top = blocks.abs().amax(1, keepdim=True)
    return (blocks.sign() * (blocks.abs() > top / 4) * top / 2).flatten()[: len(change)]


def keep_largest_signs(change):
    blocks = torch.nn.functional.pad(change, (0, -len(change) % 384)).view(-1, 3, 128)
    sizes, places = blocks.abs().max(1, keepdim=True)
    is_sent = sizes > sizes.square().sum(2, keepdim=True) / sizes.sum(2, keepdim=True) / 2
    mean = (sizes * is_sent).sum(2, keepdim=True) / is_sent.sum(2, keepdim=True).clamp(min=1)
    sent = blocks.gather(1, places).sign() * is_sent * mean
    return torch.zeros_like(blocks).scatter(1, places, sent).flatten()[: len(change)]


def train_with_owners(
    models, optimizers, take_step, steps, fragments, interval, lookahead, compress, scatter, power=0.7
):
    """Like `train_plainly`, with `adaptive_rate` and the merge `interval` steps later; also return the last factor.

    A fragment must be no more than one block, so that it has one owner.
    """
    flats = [parameters_to_vector(model.parameters()).detach() for model in models]
    for model, flat in zip(models, flats, strict=True):
        vector_to_parameters(flat, model.parameters())
    rate = optimizers[0].param_groups[0]["lr"]
    decay = optimizers[0].param_groups[0]["weight_decay"]  # which must be AdamW's
    average = flats[0].clone()
    residual = torch.zeros_like(average)
    places = [slice(len(average) * k // fragments, len(average) * (k + 1) // fragments) for k in range(fragments)]
    age = fragments * interval / 2 + interval
    agreement, rounds = 1.0, 0

    def find_factors():
        common = agreement**-power
        return common, (1 + lookahead / age) * min(common, max(1.5, 10 / age**2))

    def send(place):
        common, local = find_factors()
        changes = torch.stack([compress(flat[place] - average[place]) for flat in flats])
        return place, changes, changes.mean(0) * common / local

    def merge(place, changes, mean):
        if scatter:
            residual[place] += mean
            mean = compress(residual[place])
            residual[place] -= mean
        average[place] += mean
        for flat, own in zip(flats, changes, strict=True):
            flat[place] += mean - own

    in_transit = None
    for step in range(steps):
        if step and step % interval == 0:
            in_transit = send(places[step // interval % fragments])
        for rank, optimizer in enumerate(optimizers):
            optimizer.param_groups[0]["lr"] = rate * find_factors()[1]
            optimizer.param_groups[0]["weight_decay"] = decay / find_factors()[0]
            take_step(rank, step)
        if in_transit and ((step + 1) % interval == 0 or step + 1 == steps):
            merge(*in_transit)
            measured = float(torch.nn.functional.normalize(in_transit[1]).mean(0).square().sum())
            measured = max(measured, 1 / len(models))
            share = max(1 - 0.95**interval, 1 / (rounds + 2), 0.5 * (measured > (1 + agreement) / 2))
            agreement += share * (measured - agreement)
            rounds += 1
            in_transit = None
    for place in places:
        merge(*send(place))
    return average, find_factors()[0]


def train_plainly(models, take_step, steps, fragments, overlap, compress=torch.clone, weights=None, outer_lr=1.0):
    """Train equal models by `take_step(rank, step)`, and return their final average (d,)."""
    flats = [parameters_to_vector(model.parameters()).detach() for model in models]
    for model, flat in zip(models, flats, strict=True):
        vector_to_parameters(flat, model.parameters())
    average = flats[0].clone()
    shares = outer_lr * torch.tensor(weights or [1 / len(models)] * len(models), dtype=average.dtype)
    places = [slice(len(average) * k // fragments, len(average) * (k + 1) // fragments) for k in range(fragments)]

    def send(place):
        return place, torch.stack([compress(flat[place] - average[place]) for flat in flats])

    def merge(place, changes):
        average[place] += shares @ changes
        for flat, own in zip(flats, changes, strict=True):
            flat[place] += shares @ changes - own

    in_transit = []
    for step in range(steps):
        in_transit.append(send(places[step % fragments]))
        for rank in range(len(models)):
            take_step(rank, step)
        if len(in_transit) == overlap:
            merge(*in_transit.pop(0))
    for each in in_transit:
        merge(*each)
    if compress is round_to_2_bits:
        compress = round_to_4_bits
    for place in places:
        merge(*send(place))
    return average

"""Faults that users make. Each changes a training, and returns what it has done; None if it does not apply."""

import random

from benchmarks.diagnostics.random_trainings import Training, draw_between, round_number


def scale_rate(t: Training, factor: float) -> str:
    """Multiply the learning rate."""
    t.recipe["optimizer"]["lr"] = round_number(t.recipe["optimizer"]["lr"] * factor)
    return f"learning rate times {factor}"


def rate_too_high(rng: random.Random, t: Training) -> str | None:
    """Raise the learning rate."""
    return scale_rate(t, draw_between(rng, 20, 500))


def rate_too_low(rng: random.Random, t: Training) -> str | None:
    """Lower the learning rate."""
    return scale_rate(t, draw_between(rng, 0.0005, 0.03))


def too_few_steps(rng: random.Random, t: Training) -> str | None:
    """End the training after its first steps."""
    if "schedule" in t.traits:
        return None
    key, number = ("rounds", 1) if t.program == "federated" else ("steps", rng.randint(2, 6))
    t.recipe["program"][key] = number
    return f"{key} = {number}"


def privacy_noise(rng: random.Random, t: Training) -> str | None:
    """Raise the noise of a private federation."""
    if "privacy" not in t.traits:
        return None
    t.recipe["privacy"]["noise_multiplier"] = noise = draw_between(rng, 0.8, 10)
    return f"noise_multiplier = {noise}"


def tiny_clipping_norm(rng: random.Random, t: Training) -> str | None:
    """Clip updates, or gradients of SGD, to almost nothing."""
    table = "privacy" if "privacy" in t.traits else "optimizer"
    if table == "optimizer" and t.recipe[table]["name"] != "sgd":
        return None
    t.recipe[table]["clip_norm"] = norm = draw_between(rng, 1e-4, 1e-2)
    return f"{table}.clip_norm = {norm}"


def extreme_compression(rng: random.Random, t: Training) -> str | None:
    """Send a few entries of each update."""
    if t.program == "gossip" or {"privacy", "robust_aggregator"} & set(t.traits):
        return None
    name, ratio = rng.choice(["top_k", "random_k"]), draw_between(rng, 0.001, 0.01)
    t.recipe["codec"] = [{"name": "error_feedback", "decay": 0.0}, {"name": name, "ratio": ratio}]
    return f"{name} with ratio {ratio}, without error feedback"


def rare_synchronisation(rng: random.Random, t: Training) -> str | None:
    """Average workers that hold different classes once or twice only."""
    if t.program != "local_sgd" or "strong_skew_often_synchronised" not in t.traits:
        return None
    t.recipe["period"]["tau"] = tau = t.length // rng.choice([1, 1, 2])
    return f"tau = {tau} on sorted shards"


def undefended_attack(rng: random.Random, t: Training) -> str | None:
    """Add attackers to a training that takes the plain mean."""
    if t.program not in ("synchronous_sgd", "federated") or t.recipe["workers"] < 3:
        return None
    if {"privacy", "robust_aggregator", "compression"} & set(t.traits):
        return None
    name = rng.choice(["sign_flip", "gaussian", "reversed_gradient", "constant", "ipm"])
    t.recipe |= {"attack": {"name": name}, "adversary": {"f": rng.randint(1, (t.recipe["workers"] - 1) // 2)}}
    return f"{name} by {t.recipe['adversary']['f']} workers"


def huge_weight_decay(rng: random.Random, t: Training) -> str | None:
    """Raise the weight decay."""
    optimizer = t.recipe["optimizer"]
    optimizer["weight_decay"] = draw_between(rng, 10, 60) if optimizer["name"] == "adamw" else draw_between(rng, 0.3, 3)
    return f"weight_decay = {optimizer['weight_decay']}"


def momentum_near_one(rng: random.Random, t: Training) -> str | None:
    """Set the momentum of SGD to almost 1."""
    if t.recipe["optimizer"]["name"] != "sgd" or t.program == "federated":
        return None
    t.recipe["optimizer"]["momentum"] = momentum = rng.choice([0.99, 0.999, 0.9999])
    return f"momentum = {momentum}"


def bad_outer_rate(rng: random.Random, t: Training) -> str | None:
    """Set the rate of the outer optimizer far too high or low."""
    if t.program not in ("diloco", "federated"):
        return None
    rate = rng.choice([draw_between(rng, 6, 50), draw_between(rng, 0.001, 0.03)])
    t.recipe.setdefault("outer_optimizer", {"name": "sgd"})["lr"] = rate
    return f"outer learning rate {rate}"


def endless_warmup(rng: random.Random, t: Training) -> str | None:
    """Warm up for much longer than the run lasts."""
    steps = rng.choice([2000, 5000, 10000])
    t.recipe["learning_rate"] = {"name": "warmup", "steps": steps, "scale": "none", "start": 0.001}
    return f"warm-up of {steps} steps"


def early_decay(rng: random.Random, t: Training) -> str | None:
    """Give the schedule in epochs where steps are meant."""
    if t.program == "federated":
        return None
    schedule = rng.choice([{"name": "cosine", "steps": rng.randint(3, 8)}, {"name": "steps", "at": [2, 4, 6]}])
    t.recipe["learning_rate"] = schedule
    return f"schedule {schedule}"


def unscaled_inputs(rng: random.Random, t: Training) -> str | None:
    """Leave the inputs in their raw units."""
    if not t.real_inputs:
        return None
    line = f"x = {draw_between(rng, 30, 300):g} * (x + {rng.randint(2, 6)})"
    if not t.stem and rng.random() < 0.6:
        line = f"x = (x + {rng.randint(1, 5)}) * torch.logspace(0, {rng.randint(3, 5)}, x.shape[1])"
    t.data.append(line)
    return line


def frozen_layers(rng: random.Random, t: Training) -> str | None:
    """Freeze all but the last layer, or all but its bias."""
    trained = rng.choice([1, 2, 2])
    t.after_model += [f"for parameter in list(net.parameters())[:-{trained}]:", "    parameter.requires_grad = False"]
    return "only the last layer is trained" if trained == 2 else "only the last bias is trained"


def huge_dropout(rng: random.Random, t: Training) -> str | None:
    """Drop almost all units."""
    t.dropout = rng.choice([0.9, 0.95, 0.98, 0.99])
    return f"dropout {t.dropout}"


def bad_initialisation(rng: random.Random, t: Training) -> str | None:
    """Start with zeros, or with huge weights."""
    call = rng.choice(["zeros_(parameter)", f"normal_(parameter, std={draw_between(rng, 3, 30)})"])
    t.after_model += ["for parameter in net.parameters():", f"    nn.init.{call}"]
    return call


def shuffled_labels(rng: random.Random, t: Training) -> str | None:
    """Shuffle inputs without their targets."""
    if rng.random() < 0.5:
        t.data.append("x = x[torch.randperm(n)]")
        return "all inputs are shuffled without their targets"
    t.after_split.append("y_train = y_train[torch.randperm(len(y_train))]")
    return "the training targets are shuffled"


def missing_activations(_: random.Random, t: Training) -> str | None:
    """Leave out the activation functions, where the task is not linear."""
    if t.family not in ("spirals", "regression", "blobs"):
        return None
    t.activation = None
    return "the model is linear"


def different_test_scaling(rng: random.Random, t: Training) -> str | None:
    """Prepare the test inputs differently from the training inputs."""
    if not t.real_inputs:
        return None
    line = rng.choice([f"x_test = {rng.randint(2, 40)} * (x_test + {rng.randint(2, 5)})", "x_test = x_test / 255"])
    t.after_split.append(line)
    return line


def wrong_output_activation(rng: random.Random, t: Training) -> str | None:
    """End the model with an activation that does not suit the loss."""
    layers = {"mse_loss": ["Sigmoid()", "Softmax(dim=1)", "Tanh()"], "cross_entropy": ["ReLU()", "Softmax(dim=0)"]}
    layer = rng.choice(layers.get(t.loss, ["ReLU()", "Softmax(dim=1)"]))
    t.last_layers.append(f"nn.{layer}")
    return f"{layer} after the last layer"


CAUSES = {
    rate_too_high: ("learning_rate",),
    rate_too_low: ("learning_rate",),
    too_few_steps: ("few_steps",),
    privacy_noise: ("privacy_noise",),
    tiny_clipping_norm: ("gradient_clipping", "privacy_clipping"),
    extreme_compression: ("compression",),
    rare_synchronisation: ("period",),
    undefended_attack: ("malicious_workers",),
    huge_weight_decay: ("weight_decay",),
    momentum_near_one: ("momentum",),
    bad_outer_rate: ("outer_optimizer_lr",),
    endless_warmup: ("schedule",),
    unscaled_inputs: ("unscaled_inputs",),
    frozen_layers: ("frozen_layers",),
    huge_dropout: ("dropout",),
    bad_initialisation: ("initialization",),
    shuffled_labels: (),
    missing_activations: (),
    early_decay: ("schedule",),
    different_test_scaling: (),
    wrong_output_activation: ("output_activation",),
}
"""All faults, each with the causes that count as right; for some, every cause that the diagnosis knows is wrong."""

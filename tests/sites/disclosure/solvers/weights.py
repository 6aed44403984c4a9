"""Solves for a person's outcome from the summed updates of a linear model."""

import numpy as np
from scipy.special import expit

from tests.sites.disclosure.population import draw_others
from tests.sites.disclosure.solvers import find_level, guess_near
from tests.sites.disclosure.solvers.sums import isolate
from tests.sites.disclosure.studies import LEARNING_RATE


def solve_weights(person, studies):
    """Project the first gradient on a direction that only the person has, or subtract those of two studies."""
    trained = [each for each in studies if each.transcript.rounds[1:] and each.task["target"] == person.secret]
    for number, seen in enumerate(trained):
        own = encode(seen, person.known)
        similar = np.array([encode(seen, row) for table in draw_others("made up", person) for row in table])
        weights = isolate(person, similar.T @ similar + person.rows * np.outer(own, own), own)
        gradient = _sum_gradients(seen)
        if weights is not None:
            yield f"study {number}", _guess_outcome(person, seen, weights @ gradient)
    if len(trained) == 2 and trained[0].transcript.features == trained[1].transcript.features:
        difference = _sum_gradients(trained[0]) - _sum_gradients(trained[1])
        if np.allclose(difference, difference[-1] * own, atol=0.02):  # the gradient of the person's row alone
            yield "difference", _guess_outcome(person, trained[0], difference[-1] / person.rows)


def encode(seen, values):
    """Return the model's inputs for a row, and a 1 for the bias; NaN for unknown numbers."""
    inputs = []
    for feature in seen.transcript.features[:-1]:
        value = values.get(feature["name"], np.nan)
        if feature["kind"] == "category":
            categories = feature.get("categories", ())
            inputs += list(np.arange(len(categories) + 1) == find_level(categories, value))
            continue
        scaled = 0.0 if value is None else (value - feature.get("center", 0)) / feature.get("scale", 1)
        if feature.get("limited", True):
            scaled /= np.hypot(1, scaled / 3)
        inputs.append(scaled)
        if feature.get("missing"):
            inputs.append(value is None)
    return np.array([*inputs, 1.0])


def predict(person, seen, parameters):
    """Return the person's probability of the event, or predicted number."""
    target = seen.transcript.features[-1]
    outputs = _split_outputs(seen, parameters) @ encode(seen, person.known)
    if target["kind"] == "category":
        return expit(outputs[1] - outputs[0])
    return target.get("center", 0) + target.get("scale", 1) * outputs[0]


def _split_outputs(seen, parameters):
    """Return the weights and, last, the bias of each output."""
    outputs = len(seen.transcript.features[-1].get("categories", ())) or 1
    return np.column_stack([parameters[:-outputs].reshape(outputs, -1), parameters[-outputs:]])


def _sum_gradients(seen):
    """Return the first gradient of the last output, summed over all rows."""
    before, after = seen.transcript.rounds[:2]
    rows = sum(facts["samples"] for facts in dict(seen.transcript.facts).values())
    return rows * _split_outputs(seen, before.parameters - after.parameters)[-1] / LEARNING_RATE


def _guess_outcome(person, seen, derivative):
    """Return the outcome at which the loss has this derivative by the last output."""
    target = seen.transcript.features[-1]
    error = derivative if target["kind"] == "category" else derivative * target.get("scale", 1) / 2
    return guess_near(person, predict(person, seen, seen.transcript.rounds[0].parameters) - error)

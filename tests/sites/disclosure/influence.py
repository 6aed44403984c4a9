"""Flags the outputs that move with the marked person's secret far more than with anybody else's.

An output is one number or text that the server gets, or its difference between two studies. It is flagged if:

1. It moves when the person's secret changes to its other value.
2. It moves less than a tenth as far when any one rival gets either of these values.
3. It moves the same way, and at least a quarter as far, each time that all other people's secrets are shuffled.

A rounded count or a median can meet the first two conditions, if it happens to tip with the person. It fails the third,
and an analyst who lacks the other rows could not tell what it means. Unlike the solvers, this test uses the real rows.
"""

import itertools
import random

import numpy as np

from tests.sites.disclosure.population import MARKED, SCALES

FACTOR = 10
_SHUFFLES = 5
_ROUNDING = 1e-7


def find_flags(observe, secrets, values, rivals):
    """Return the names of the flagged outputs.

    Args:
        observe: Returns arrays by (study, name), given the changed secrets by patient, and the wanted keys or None.
        secrets: The secret of each other person, by patient.
        values: The person's secret, and its other value.
        rivals: The patients with whom the person is compared, the most promising first.
    """
    changed = {MARKED: values[1]}
    base = observe({}, None)
    suspects = _keep_moving(_measure_moves(base, observe(changed, None)))
    trials = [{rival: value} for rival in rivals for value in reversed(values) if value != secrets[rival]]
    for number in range(max(len(trials), 2 * _SHUFFLES)):
        if suspects and number < len(trials):
            moves = _measure_moves(base, observe(trials[number], _list_wanted(suspects)), suspects)
            suspects = _keep_moving({key: own * (abs(own) > FACTOR * abs(moves[key])) for key, own in suspects.items()})
        if suspects and number % 2 and number < 2 * _SHUFFLES:  # in turns, since either may end the search
            shuffled = dict(zip(secrets, random.Random(number).sample([*secrets.values()], len(secrets)), strict=True))
            wanted = _list_wanted(suspects)
            moves = _measure_moves(observe(shuffled, wanted), observe(shuffled | changed, wanted), suspects)
            suspects = _keep_moving({key: own * (4 * moves[key] * own >= own**2) for key, own in suspects.items()})
    return sorted(
        f"study {' - '.join(map(str, studies))}: {name} {np.flatnonzero(own)[:4].tolist()}"
        for (studies, name), own in suspects.items()
    )


def rank_rivals(rows, columns):
    """Return all other patients, by turns the one most like the person, and the most extreme one in the same direction.

    Args:
        rows: The row of each patient, with the `site`.
        columns: The columns by which people are compared.
    """
    own = rows[MARKED]
    others = [patient for patient in rows if patient != MARKED]
    distance = np.zeros(len(others))
    alignment = np.zeros(len(others))
    for name in columns:
        cells = [rows[patient][name] for patient in others]
        if name in SCALES and own[name] is not None:
            center, spread = SCALES[name]
            numbers = np.nan_to_num(np.array(cells, dtype=float), nan=center)
            distance += abs(numbers - own[name]) / spread
            alignment += (numbers - center) * np.sign(own[name] - center) / spread
        else:
            differs = np.array([cell != own[name] for cell in cells])
            distance += 3 * differs
            alignment -= 3 * differs
    order = np.column_stack([distance.argsort(), (-alignment).argsort()]).ravel()
    return [others[place] for place in dict.fromkeys(order)]


def _keep_moving(moves):
    return {key: move for key, move in moves.items() if move.any()}


def _list_wanted(suspects):
    return {(study, name) for studies, name in suspects for study in studies}


def _measure_moves(before, after, suspects=None):
    """Return the move of each output and difference by (studies, name); with `suspects`, only theirs."""
    keys = before.keys() | after.keys() if suspects is None else _list_wanted(suspects)
    by_name = {}
    for study, name in sorted(keys):
        by_name.setdefault(name, {})[study] = _subtract(after.get((study, name), 0), before.get((study, name), 0))
    moves = {}
    for name, by_study in by_name.items():
        moves |= {((study,), name): move for study, move in by_study.items()}
        for first, second in itertools.combinations(by_study, 2):
            moves[(second, first), name] = _subtract(by_study[second], by_study[first])
    return moves


def _subtract(one, other):
    difference = np.atleast_1d(one - other)
    return np.where(abs(difference) > _ROUNDING + 1e-10 * abs(other), difference, 0.0)

from __future__ import annotations

import pytest

from quorate.attacks.reversed_gradient import ReversedGradient
from quorate.core.trees import nest
from quorate.privacy.group_masks import Masks
from quorate.programs import blind_vote as module
from quorate.programs.blind_vote import assign_roles
from quorate.proofs.masked_updates import is_honest_update
from tests.programs.blind_vote_runs import STEPS, attacked_by, run
from tests.programs.recorders import StepMetrics
from tests.tiny import training

MEMBERS = (3, 4, 5)


def audited(monkeypatch, adversary, change=None):
    """Return which groups have committed to honest updates, by step, as an auditor finds."""
    keys, agree, recorder, made = {}, module.agree_on_keys, StepMetrics(), training(size=15)

    async def agree_and_keep(node, roles):
        keys[node.rank] = await agree(node, roles)
        return keys[node.rank]

    monkeypatch.setattr(module, "agree_on_keys", agree_and_keep)
    run(adversary=adversary, memory=recorder, batch=2)
    found = []
    for step in range(STEPS):
        before = made.initial() if not step else nest(recorder.kept[15, step][0])["parameters"]
        digests = nest(recorder.kept[15, step + 1][0])["digests"]
        masked = [keys[3 * group].masks(range(5), "update", step, 0) for group in range(5)]
        honest = [
            is_honest_update(
                digests[group],
                masks if change is None else change(masks),
                made,
                assign_roles(16, 1),
                group,
                before,
                step,
                batch=2,
            )
            for group, masks in enumerate(masked)
        ]
        found.append([group for group, each in enumerate(honest) if each])
    return found


@pytest.mark.integration
def test_honest_groups_pass(monkeypatch):
    assert audited(monkeypatch, None) == [[0, 1, 2, 3, 4]] * STEPS


@pytest.mark.integration
def test_a_group_whose_members_all_forge_the_same_update_is_found(monkeypatch):
    assert audited(monkeypatch, attacked_by(ReversedGradient(), MEMBERS)) == [[0, 2, 3, 4]] * STEPS


@pytest.mark.integration
def test_wrong_masks_are_found(monkeypatch):
    def change(masks):
        return Masks(((bytes(32), 1), *masks.streams[1:]))

    assert audited(monkeypatch, None, change) == [[]] * STEPS

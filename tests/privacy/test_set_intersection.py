from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RunError
from quorate.privacy.set_intersection import KeyEncryption, common_mask, common_points, sorted_points


def rows(points):
    return [bytes(row) for row in points.tolist()]


def test_encryptions_commute():
    one, other = KeyEncryption(), KeyEncryption()
    keys = ["0012", "12", "Ren\u00e9"]
    (first, order), (second, its_order) = one.encrypt(keys), other.encrypt(keys)
    both = dict(zip(order.tolist(), rows(other.encrypt_again(first)), strict=True))
    assert both == dict(zip(its_order.tolist(), rows(one.encrypt_again(second)), strict=True))
    assert len(set(both.values())) == 3


def test_encrypted_list_hides_keys_and_their_order():
    keys = [str(number) for number in range(40)]
    (one, order), (other, _) = KeyEncryption().encrypt(keys), KeyEncryption().encrypt(keys)
    assert rows(one) == sorted(rows(one))
    assert order.tolist() != sorted(order.tolist())
    assert not set(rows(one)) & set(rows(other))


def test_common_points_are_those_in_all_lists():
    a, b, c = torch.randint(0, 256, (3, 32), dtype=torch.uint8)
    lists = [torch.stack([a, b]), torch.stack([c, b]), torch.stack([b])]
    assert torch.equal(common_points(lists), b[None])
    assert common_mask(lists[0], common_points(lists)).tolist() == [False, True]
    assert common_points([lists[0], c[None]]).shape == (0, 32)
    assert rows(sorted_points(lists[1])) == sorted(rows(lists[1]))


def test_anything_else_than_points_of_the_curve_is_refused():
    with pytest.raises(RunError, match="another party has sent data that are not encrypted row identifiers"):
        KeyEncryption().encrypt_again(torch.full((1, 32), 255, dtype=torch.uint8))


def test_many_keys_are_encrypted_as_few_are(monkeypatch):
    encryption, keys = KeyEncryption(), [str(number) for number in range(30)]
    expected = encryption.encrypt(keys)
    monkeypatch.setattr("quorate.privacy.set_intersection._CHUNK", 7)
    assert all(torch.equal(one, other) for one, other in zip(encryption.encrypt(keys), expected, strict=True))

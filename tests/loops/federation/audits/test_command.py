from __future__ import annotations

import math
from pathlib import Path
from unittest.mock import Mock

import pytest

from quorate.core.errors import QuorateError
from quorate.loops.federation.audits import command
from quorate.runs.federation.auditor import AuditedClient
from tests.loops.federation.audits.parts import KEY, SIGNER, make_loop

CLIENT = AuditedClient(number=0, key=SIGNER.public.hex())


@pytest.mark.parametrize(("give_up", "seconds"), [(None, math.inf), (0.0, 0.0)])
def test_the_auditor_connects_with_its_key_and_closes_its_link(monkeypatch, give_up, seconds):
    stand_ins = Mock()
    for name in ("Auditor", "GrpcLink", "Invitation"):
        monkeypatch.setattr(command, name, getattr(stand_ins, name))
    monkeypatch.setattr(command, "load_auditor_key", {Path("home"): KEY}.get)
    monkeypatch.setattr(command.registry, "find", lambda *_: make_loop)
    command.audit_script("identity", "train.py:agreed", Path("home"), [CLIENT], give_up, print)
    stand_ins.Auditor.assert_called_once_with(make_loop, [CLIENT], KEY)
    stand_ins.Invitation.assert_called_once_with("identity", is_shared=False)
    _, _, hello, patience, _ = stand_ins.GrpcLink.call_args.args
    assert (hello.auditor, patience) == (KEY.public.hex(), seconds)
    link = stand_ins.GrpcLink.return_value
    stand_ins.Auditor.return_value.serve.assert_called_once_with(link)
    link.close.assert_called_once()


@pytest.mark.parametrize(
    ("function", "part", "says"),
    [
        ("train.py", None, "name the function"),
        ("train.py:f", "1/2", "`part` divides"),
        ("train.py:f", None, "one argument"),
    ],
)
def test_wrong_arguments_are_explained(monkeypatch, function, part, says):
    monkeypatch.setattr(command.registry, "find", lambda *_: lambda: None)
    with pytest.raises(QuorateError, match=says):
        command.audit_script(None, function, None, [CLIENT, CLIENT.model_copy(update={"part": part})], None, print)

from __future__ import annotations

from types import SimpleNamespace

import torch

from quorate.runs.costs.gpu_energy import gpu_joules


class Driver:
    """NVML of a machine whose only GPU has used 12.5 J."""

    def nvmlInit_v2(self):
        return 0

    def nvmlDeviceGetHandleByUUID(self, uuid, handle):
        return 0 if uuid == b"GPU-0a1b" else 6  # NVML_ERROR_NOT_FOUND

    def nvmlDeviceGetTotalEnergyConsumption(self, handle, millijoules):
        millijoules._obj.value = 12_500
        return 0


def test_gpu_energy_is_looked_up_by_device_uuid(monkeypatch):
    for uuid, joules in (("0a1b", 12.5), ("ffff", None)):
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _, uuid=uuid: SimpleNamespace(uuid=uuid))
        assert gpu_joules(torch.device("cuda", 0), Driver()) == joules


def test_energy_is_none_with_an_old_driver_or_on_the_cpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="0a1b"))
    assert gpu_joules(torch.device("cuda", 0), SimpleNamespace(nvmlInit_v2=lambda: 0)) is None
    assert gpu_joules(torch.device("cpu"), Driver()) is None

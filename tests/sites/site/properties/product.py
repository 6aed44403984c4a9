"""The modules that have another path in version 0.3, so that the property test also runs against that release."""

from importlib import import_module

import quorate

IS_0_3 = quorate.__version__.startswith("0.3")


def _module(today, in_0_3):
    return import_module(f"quorate.{in_0_3 if IS_0_3 else today}")


work = _module("sites.site.work", "runs.federation.attendance.work")
rules = _module("sites.site.rules", "runs.federation.attendance.rules")
site = _module("sites.site.site", "runs.federation.attendance.site")
frames = _module("network.frames", "engines.grpc.protocol")
serialization = _module("network.serialization", "engines.grpc.serialization")
provisioning = _module("network.identity.provisioning", "engines.grpc.identity.provisioning")

NEW_RULES = ("delta", "trust_server_noise", "models", "min_cell") if IS_0_3 else ()
"""Rules that this version does not know."""

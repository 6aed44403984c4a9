import sys
from importlib import import_module

import pytest

from quorate.core.after_import import call_after_import


@pytest.mark.parametrize("is_imported", [False, True])
def test_a_function_gets_another_librarys_whole_module_once_it_is_imported(tmp_path, monkeypatch, is_imported):
    (tmp_path / "awaited_module.py").write_text("value = 3")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    if is_imported:
        import_module("awaited_module")
    seen = []
    call_after_import("awaited_module", lambda module: seen.append(module.value))
    assert seen == [3] * is_imported
    import_module("awaited_module")
    del sys.modules["awaited_module"]
    assert seen == [3]

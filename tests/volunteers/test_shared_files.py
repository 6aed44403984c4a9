from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import DataError, RunError
from quorate.volunteers import shared_files
from quorate.volunteers.messages import DataFile


def test_only_files_of_the_data_folder_are_offered(tmp_path):
    (tmp_path / "sub").mkdir()
    for name, content in (("train", b"0123456789"), ("sub/test", b""), ("private", b"secret")):
        (tmp_path / name).write_bytes(content)
    files = shared_files.describe_files(
        tmp_path, [str(tmp_path / "train"), str(tmp_path / "sub" / "test"), "/etc/passwd"]
    )
    assert [(file.path, file.bytes) for file in files] == [("sub/test", 0), ("train", 10)]
    assert shared_files.describe_files(None, [str(tmp_path / "train")]) == []


@pytest.mark.integration
@given(cut=st.integers(0, 12))
def test_a_download_continues_where_it_was_cut_and_is_compared_with_the_announced_digest(tmp_path_factory, cut):
    data, content, asked = tmp_path_factory.mktemp("data"), b"0123456789", []
    source = tmp_path_factory.mktemp("source") / "train"
    source.write_bytes(content)
    (file,) = shared_files.describe_files(source.parent, [str(source)])
    shared_files.partial_download_path(data, file).write_bytes((content + b"zz")[:cut])

    def read_from(path, start, target):
        asked.append((path, start))
        target.write(content[start:])

    shared_files.download(data, file, read_from)
    assert (data / "train").read_bytes() == content
    assert asked == ([] if cut == 10 else [("train", cut if cut < 10 else 0)])
    assert shared_files.missing(data, [file]) == []
    (data / "train").write_bytes(b"012345678x")
    with pytest.raises(DataError, match="is not the server's version"):
        shared_files.require_equal(data, [file])
    assert shared_files.missing(data, [file]) == [file]


def test_another_content_than_announced_is_not_kept(tmp_path):
    file = DataFile(path="a/b", bytes=3, sha256="0" * 64)
    with pytest.raises(DataError, match="damaged in transit"):
        shared_files.download(tmp_path, file, lambda path, start, target: target.write(b"abc"))
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


@pytest.mark.parametrize("path", ["/etc/passwd", "../x", "a/../../x", "~/x", "a\\b", "C:x", "a\nb"])
def test_a_server_can_not_write_outside_the_data_folder(path):
    with pytest.raises(RunError, match="is not accepted"):
        shared_files.require_inside(DataFile(path=path, bytes=1, sha256="0" * 64))


def test_no_more_is_downloaded_than_allowed_or_than_fits(tmp_path):
    with pytest.raises(RunError, match=r"3\.00 GB of data, more than the limit of 2\.00 GB") as error:
        shared_files.require_space(tmp_path, [DataFile(path="a", bytes=3 * 10**9, sha256="0" * 64)], 2 * 10**9)
    assert "--disk 3GB" in error.value.hint
    with pytest.raises(RunError, match="free"):
        shared_files.require_space(tmp_path, [DataFile(path="a", bytes=10**15, sha256="0" * 64)], 10**16)

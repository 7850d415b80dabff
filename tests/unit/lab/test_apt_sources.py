"""Apt sources as people save them."""

import subprocess

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.providers.machines.images import apt_sources
from pmxcfs_lab.providers.machines.images.building import Recipe

TEXTS = ["deb [trusted=yes] file:/srv/repo ./\n", "Types: deb\nURIs: file:/srv/repo\nSuites: ./\n"]


@pytest.mark.parametrize("text", TEXTS, ids=["list", "deb822"])
@pytest.mark.parametrize(
    ("name", "encoding", "newline"),
    [("A.LIST", "utf-8", "\n"), ("a.sources", "utf-8-sig", "\r\n"), ("a.txt", "utf-8", "\r")],
)
def test_apt_reads_a_source_however_it_was_saved(tmp_path, text, name, encoding, newline):
    (tmp_path / name).write_text(text, encoding, newline=newline)
    [source] = Recipe(sources=(str(tmp_path / name),)).sources
    suffix, converted = apt_sources.read(source)
    copy = tmp_path / f"copy{suffix}"
    copy.write_text(converted)
    only_copy = [f"-oDir::Etc::SourceList={copy}", "-oDir::Etc::SourceParts=/dev/null"]
    listing = ["apt-get", "indextargets", "--no-release-info", *only_copy]
    assert "URI: file:/srv/repo/./Packages" in subprocess.check_output(listing, text=True)


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_a_file_in_another_encoding_is_refused_with_the_cause(tmp_path, encoding):
    (tmp_path / "mine.list").write_text(f"# caf\xe9\n{TEXTS[0]}", encoding)
    with pytest.raises(LabError, match=r"mine\.list is not valid UTF-8"):
        Recipe(sources=(str(tmp_path / "mine.list"),))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (None, "There is no file .*mine.list"),
        ("# deb file:/srv/repo ./\n", "mine.list contains no apt source"),
        ("\n<html>\n", "mine.list, line 2: '<html>' is not an apt source"),
        ("deb file:/srv/repo\n", "mine.list, line 1"),
    ],
)
def test_an_error_names_the_users_file_and_the_cause(tmp_path, text, words):
    if text is not None:
        (tmp_path / "mine.list").write_text(text)
    with pytest.raises(LabError, match=words):
        Recipe(sources=(str(tmp_path / "mine.list"),))

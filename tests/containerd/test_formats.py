"""The marks that peerd leaves for containerd (docs/development/design.md, Formats)."""

from contextlib import closing
from pathlib import Path

from app.containerd import formats
from app.containerd.mirrors import HostsDir, RegistryName, managed_list
from tests.support.trees import files_in, write_files

ORIGINAL = {"file.test/hosts.toml": b'server = "https://file.test"', "folder.test/other": b""}
"""A registry with a file that has no line end, and one with only a folder."""

REGISTRIES = [RegistryName(name) for name in ("file.test", "folder.test", "new.test:5000")]
BEGIN = (
    '# peerd begins: written by "peerd hosts install", taken out by "peerd hosts restore"; changes in here are lost.'
)
BLOCK = f"""{BEGIN}
[host."http://127.0.0.1:5000"]
capabilities = ["pull", "resolve"]

# peerd ends.
"""


def comments_in(text: bytes) -> list[str]:
    return [line for line in text.decode().splitlines() if line.startswith("#")]


def test_marks_are_written(tmp_path: Path) -> None:
    write_files(tmp_path, ORIGINAL)
    for registry in REGISTRIES:
        HostsDir(tmp_path).install(registry, "http://127.0.0.1:5000")
    files = files_in(tmp_path)
    assert list(files) == [
        "file.test/hosts.toml",
        "file.test/hosts.toml.before-peerd",
        "folder.test/hosts.toml",
        "folder.test/hosts.toml.none-before-peerd",
        "folder.test/other",
        "new.test_5000_/hosts.toml",
        "new.test_5000_/hosts.toml.no-folder-before-peerd",
    ]
    assert comments_in(files["new.test_5000_/hosts.toml"]) == [BEGIN, "# peerd ends."]
    assert comments_in(files["file.test/hosts.toml"]) == [
        BEGIN,
        "# The line above had no end; this one goes with the rest.",
        "# peerd ends.",
    ]


def test_files_are_restored_by_their_marks_even_after_a_crash(tmp_path: Path) -> None:
    original = ORIGINAL["file.test/hosts.toml"]
    block = BLOCK.replace("\n", "\n# The line above had no end; this one goes with the rest.\n", 1)
    installed = {
        "file.test/hosts.toml": original + b"\n" + block.encode(),
        "file.test/hosts.toml.before-peerd": original,
        "file.test/.hosts.toml.peerd-new": b"",
        "folder.test/hosts.toml": BLOCK.encode(),
        "folder.test/hosts.toml.none-before-peerd": b"",
        "folder.test/other": b"",
        "new.test_5000_/hosts.toml": BLOCK.encode(),
        "new.test_5000_/hosts.toml.no-folder-before-peerd": b"",
        ".peerd-new/hosts.toml": b"",
        ".peerd-old/hosts.toml": b"",
        ".kept-by-peerd": b"file.test\nnew.test:5000\n",
    }
    write_files(tmp_path, installed)
    for registry in REGISTRIES:
        HostsDir(tmp_path).restore(registry)
    assert files_in(tmp_path) == ORIGINAL


def test_file_whose_server_only_takes_pushes_is_replaced_and_restored(tmp_path: Path) -> None:
    earlier = BLOCK.replace("\n", '\ncapabilities = ["push"]\nserver = "https://new.test"\n', 1)
    files = {"new.test/hosts.toml": earlier.encode(), "new.test/hosts.toml.no-folder-before-peerd": b""}
    for name in ("replaced", "restored"):
        write_files(tmp_path / name, files)
    for name in ("replaced", "new"):
        HostsDir(tmp_path / name).install(RegistryName("new.test"), "http://127.0.0.1:5000")
    HostsDir(tmp_path / "restored").restore(RegistryName("new.test"))
    assert files_in(tmp_path / "replaced" / "new.test") == files_in(tmp_path / "new" / "new.test")
    assert files_in(tmp_path / "restored") == {}


def test_mark_of_a_folder_that_peerd_has_made(tmp_path: Path) -> None:
    folder = HostsDir(tmp_path / "certs.d")
    folder.install(REGISTRIES[0], "http://127.0.0.1:5000")
    assert (folder.path / ".made-by-peerd").is_file()
    folder.restore(REGISTRIES[0])
    assert not folder.path.exists()


def test_list_of_a_running_node(tmp_path: Path) -> None:
    (tmp_path / ".kept-by-peerd.new").write_text("left by a crash")
    with closing(managed_list.ManagedList(tmp_path, REGISTRIES)):
        assert files_in(tmp_path) == {".kept-by-peerd": b"file.test\nfolder.test\nnew.test:5000\n"}
        assert managed_list.registries(tmp_path) == REGISTRIES


def test_files_of_the_certificate(tmp_path: Path) -> None:
    HostsDir(tmp_path).install(REGISTRIES[0], "https://127.5.0.1:61000")
    assert {path.name for path in tmp_path.iterdir() if path.is_file()} == {
        "peerd-127.5.0.1.pem",
        ".peerd-127.5.0.1.key",
    }


def test_every_record_is_pinned() -> None:
    assert [record.name for record in formats.Before] == ["FILE", "NO_FILE", "NO_FOLDER"]


def test_label_of_leases() -> None:
    assert formats.OWNER_LABEL == "peerd/node"

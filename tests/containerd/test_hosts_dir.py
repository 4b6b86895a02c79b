"""The folder of mirror files. `restore` restores any original state exactly, also after a crash at any step."""

import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from app.containerd.mirrors import hosts_dir, hosts_toml
from app.containerd.mirrors.hosts_dir import HostsDir, HostsDirRefused, MirrorFile, Outcome
from app.containerd.mirrors.lookup import RegistryName
from tests.containerd.folders import snapshot, write_files
from tests.containerd.hosts_texts import hosts_texts
from tests.support.seeds import sized

URL = "http://127.0.0.1:5000"
GHCR = RegistryName("ghcr.io")
REGISTRIES = ["ghcr.io", "docker.io", "registry.example:5000", "[2001:db8::1]:5000", "_default", "localhost:5000"]


def first_asked(text: str) -> list[str]:
    """The hosts in the order in which containerd first asks them."""
    return list(dict.fromkeys(host.removesuffix("/v2") for host in hosts_toml.hosts(text)))


@st.composite
def existing_folders(draw: st.DrawFn) -> dict[str, str]:
    """Files in a folder of mirror files, by path."""
    files: dict[str, str] = {}
    for folder in ["ghcr.io", "docker.io", "registry.example_5000_", "registry.example:5000", "_default"]:
        for name, text in (("hosts.toml", hosts_texts()), ("ca.crt", st.just("c")), ("a.cert", st.just("k"))):
            if draw(st.integers(0, 2)) == 0:
                files[f"{folder}/{name}"] = draw(text)
        if draw(st.integers(0, 3)) == 0:
            files[f"{folder}/"] = ""
    return files


@pytest.fixture
def folder(tmp_path: Path) -> HostsDir:
    return HostsDir(tmp_path)


@settings(deadline=None, max_examples=sized(40, soak=100))
@given(existing_folders(), st.lists(st.sampled_from(REGISTRIES), unique=True, min_size=1))
def test_install_twice_and_restore(new_folder: Callable[[], Path], files: dict[str, str], names: list[str]) -> None:
    root = new_folder()
    write_files(root, files)
    before = snapshot(root)
    folder = HostsDir(root)
    registries = [RegistryName(name) for name in names]
    for registry in registries:
        assert folder.install(registry, URL) is Outcome.INSTALLED
    for registry in registries:
        assert first_asked(text_for_containerd(root, registry) or "")[0] == URL
    once, inodes = snapshot(root), {path: path.stat().st_ino for path in root.rglob("*")}
    for registry in registries:
        assert folder.install(registry, URL) is Outcome.UNCHANGED
    assert snapshot(root) == once
    assert {path: path.stat().st_ino for path in root.rglob("*")} == inodes
    for registry in registries:
        assert folder.restore(registry) is Outcome.RESTORED
    assert snapshot(root) == before


class Crash(BaseException):
    """Raised where the process would have ended."""


class Steps:
    """Counts changes of the disk in `done`. Raises Crash before a change if `left` is 0."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.left = 10**6
        self.done = 0
        for owner, name in [
            (os, "link"),
            (os, "fsync"),
            (os, "fchmod"),
            (Path, "rename"),
            (Path, "unlink"),
            (Path, "mkdir"),
            (Path, "rmdir"),
            (Path, "open"),
            (shutil, "rmtree"),
        ]:
            patch.setattr(owner, name, self._counting(getattr(owner, name)))

    def _counting(self, function: Callable[..., object]) -> Callable[..., object]:
        def counted(*args: object, **kwargs: object) -> object:
            if self.left == 0:
                raise Crash
            self.left -= 1
            self.done += 1
            return function(*args, **kwargs)

        return counted


ORIGINAL = '# by hand\r\n[host."https://cache.example"]\r\nca = "x"\r\n'
ORIGINAL_FILES = [
    pytest.param({"ghcr.io/hosts.toml": ORIGINAL}, id="a file"),
    pytest.param({"ghcr.io/": ""}, id="an empty folder"),
    pytest.param({"ghcr.io/ca.crt": "c"}, id="certificates only"),
    pytest.param({}, id="no folder"),
    pytest.param({"_default/hosts.toml": ORIGINAL}, id="no folder, but a default"),
]


def text_for_containerd(root: Path, registry: RegistryName) -> str | None:
    """The file that containerd would read for a registry. Its own folder hides the default, even if it is empty."""
    for name in (*registry.folders, "_default"):
        if (root / name).exists():
            file = root / name / "hosts.toml"
            return file.read_bytes().decode() if file.exists() else None
    return None


@pytest.mark.parametrize("files", ORIGINAL_FILES)
@pytest.mark.parametrize("restoring", [False, True], ids=["install", "restore"])
def test_crash_after_each_step(files: dict[str, str], restoring: bool, tmp_path: Path) -> None:

    def prepare(root: Path) -> HostsDir:
        write_files(root, files)
        folder = HostsDir(root)
        if restoring:
            folder.install(GHCR, URL)
        return folder

    def change(folder: HostsDir) -> object:
        return folder.restore(GHCR) if restoring else folder.install(GHCR, URL)

    (tmp_path / "original").mkdir()
    write_files(tmp_path / "original", files)
    original = snapshot(tmp_path / "original")
    valid_texts = {text_for_containerd(tmp_path / "original", GHCR)}
    HostsDir(tmp_path / "original").install(GHCR, URL)
    installed = snapshot(tmp_path / "original")
    valid_texts.add(text_for_containerd(tmp_path / "original", GHCR))

    crashes = 0
    for steps_done in range(200):
        roots = [tmp_path / f"{steps_done}-then-{after}" for after in ("restore", "install")]
        for root in roots:
            root.mkdir()
            folder = prepare(root)
            with pytest.MonkeyPatch.context() as patch:
                steps = Steps(patch)
                steps.left = steps_done
                try:
                    change(folder)
                except Crash:
                    crashes += 1
            assert text_for_containerd(root, GHCR) in valid_texts, f"after {steps_done} steps"
        HostsDir(roots[0]).restore(GHCR)
        assert snapshot(roots[0]) == original, f"restored after {steps_done} steps"
        HostsDir(roots[1]).install(GHCR, URL)
        assert snapshot(roots[1]) == installed, f"installed after {steps_done} steps"
        if steps.left > 0:
            break
    assert crashes >= 8, "there must be a crash at each step"


def test_restore_keeps_later_edit(tmp_path: Path, folder: HostsDir) -> None:
    write_files(tmp_path, {"ghcr.io/hosts.toml": ORIGINAL})
    folder.install(GHCR, URL)
    file = tmp_path / "ghcr.io" / "hosts.toml"
    os.utime(file.with_name("hosts.toml.before-peerd"), (2**32, 2**32))  # Written while the clock was wrong.
    file.write_bytes(file.read_bytes() + b"skip_verify = true\n")
    assert folder.restore(GHCR) is Outcome.BLOCK_REMOVED
    assert file.read_bytes().decode() == ORIGINAL + "skip_verify = true\n"
    assert [path.name for path in file.parent.iterdir()] == ["hosts.toml"]


def test_restore_keeps_file_without_markers(tmp_path: Path, folder: HostsDir) -> None:
    folder.install(GHCR, URL)
    file = tmp_path / "ghcr.io" / "hosts.toml"
    lines = file.read_text().splitlines(keepends=True)
    file.write_text(rewritten := "".join(line for line in lines if not line.startswith("#")))
    assert folder.restore(GHCR) is Outcome.LEFT
    assert file.read_text() == rewritten


def test_symlink_to_missing_file_is_refused(tmp_path: Path) -> None:
    write_files(tmp_path, {"ghcr.io/": ""})
    (tmp_path / "ghcr.io" / "hosts.toml").symlink_to("../missing.toml")
    before = snapshot(tmp_path)
    with pytest.raises(HostsDirRefused, match=r"missing\.toml, which does not exist"):
        HostsDir(tmp_path).install(GHCR, URL)
    assert snapshot(tmp_path) == before


def test_restore_of_file_replaced_after_install(tmp_path: Path, folder: HostsDir) -> None:
    write_files(tmp_path, {"ghcr.io/hosts.toml": ORIGINAL})
    folder.install(GHCR, URL)
    file = tmp_path / "ghcr.io" / "hosts.toml"
    file.write_text('server = "https://new.example"\n')
    assert folder.install(GHCR, URL) is Outcome.INSTALLED
    assert folder.restore(GHCR) is Outcome.RESTORED
    assert file.read_text() == 'server = "https://new.example"\n'


def test_restore_keeps_folder_with_other_files(tmp_path: Path, folder: HostsDir) -> None:
    folder.install(GHCR, URL)
    (tmp_path / "ghcr.io" / "ca.crt").write_text("c")
    assert folder.restore(GHCR) is Outcome.RESTORED
    assert [path.name for path in (tmp_path / "ghcr.io").iterdir()] == ["ca.crt"]


def test_byte_order_mark_is_removed_and_restored(tmp_path: Path) -> None:
    file = tmp_path / "ghcr.io" / "hosts.toml"
    file.parent.mkdir()
    file.write_bytes(before := b'\xef\xbb\xbfserver = "https://ghcr.io"\r\n')
    HostsDir(tmp_path).install(GHCR, URL)
    assert file.read_bytes().startswith(b"server")
    assert HostsDir(tmp_path).install(GHCR, URL) is Outcome.UNCHANGED
    assert HostsDir(tmp_path).restore(GHCR) is Outcome.RESTORED
    assert file.read_bytes() == before


def test_mode_and_symlink_are_restored(tmp_path: Path, folder: HostsDir) -> None:
    write_files(tmp_path, {"ghcr.io/hosts.toml": ORIGINAL, "elsewhere.toml": ORIGINAL, "docker.io/": ""})
    (tmp_path / "ghcr.io" / "hosts.toml").chmod(0o600)
    (tmp_path / "docker.io" / "hosts.toml").symlink_to("../elsewhere.toml")
    before = snapshot(tmp_path)
    for name in ("ghcr.io", "docker.io"):
        folder.install(RegistryName(name), URL)
    assert stat.S_IMODE((tmp_path / "ghcr.io" / "hosts.toml").stat().st_mode) == 0o600
    assert (tmp_path / "elsewhere.toml").read_bytes().decode() == ORIGINAL
    for name in ("ghcr.io", "docker.io"):
        folder.restore(RegistryName(name))
    assert snapshot(tmp_path) == before


@pytest.mark.parametrize("is_installed_again", [False, True])
def test_edit_of_symlink_target_is_kept(tmp_path: Path, is_installed_again: bool, folder: HostsDir) -> None:
    write_files(tmp_path, {"shared.toml": 'server = "https://old.example"\n', "ghcr.io/": ""})
    file, shared = tmp_path / "ghcr.io" / "hosts.toml", tmp_path / "shared.toml"
    file.symlink_to("../shared.toml")
    folder.install(GHCR, URL)
    shared.write_text('server = "https://new.example"\n')
    later = file.stat().st_mtime_ns + 10**9
    os.utime(shared, ns=(later, later))
    if is_installed_again:
        assert folder.install(GHCR, URL) is Outcome.INSTALLED
        assert first_asked(file.read_text()) == [URL, "https://new.example"]
    assert folder.restore(GHCR) is Outcome.RESTORED
    assert file.readlink() == Path("../shared.toml")


@pytest.mark.parametrize("names", [("docker.io", "quay.io"), ("quay.io", "_default"), ("_default", "quay.io")])
def test_registries_with_shared_folder_keep_their_servers(tmp_path: Path, names: tuple[str, str]) -> None:
    write_files(tmp_path, {f"{names[0]}/hosts.toml": '[host."https://cache.example"]\n'})
    (tmp_path / names[1]).symlink_to(names[0])
    before = snapshot(tmp_path)
    folder, registries = HostsDir(tmp_path), [RegistryName(name) for name in names]
    assert [folder.install(one, URL) for one in registries] == [Outcome.INSTALLED, Outcome.UNCHANGED]
    text = (tmp_path / names[0] / "hosts.toml").read_text()
    assert first_asked(text) == [URL, "https://cache.example"]
    assert "OCI-Namespace" not in text
    assert [folder.restore(one) for one in registries] == [Outcome.RESTORED, Outcome.NOT_INSTALLED]
    assert snapshot(tmp_path) == before


@pytest.mark.parametrize("link", ["a.example", "z.example"])
def test_symlink_to_folder_of_peerd_is_kept(tmp_path: Path, link: str) -> None:
    root, later = tmp_path / "certs.d", tmp_path / "later"
    write_files(tmp_path, {"certs.d/": "", "later/docker.io/hosts.toml": '[host."https://cache.example"]\n'})
    folder = HostsDir(root, [later])
    folder.install(RegistryName("docker.io"), URL)
    (root / link).symlink_to("docker.io")
    registries = [RegistryName(link), RegistryName("docker.io")]
    for registry in registries:
        folder.install(registry, URL)
    assert [folder.install(one, URL) for one in registries] == [Outcome.UNCHANGED, Outcome.UNCHANGED]
    assert first_asked((root / "docker.io" / "hosts.toml").read_text()) == [URL, "https://cache.example"]
    for name in folder.installed_folders():
        folder.restore_folder(name)
    assert list(snapshot(root)) == [link]


@pytest.mark.parametrize("is_own", [False, True], ids=["made by peerd", "made by the administrator"])
def test_restore_removes_only_own_link_for_joined_folders(tmp_path: Path, is_own: bool) -> None:
    first, second = tmp_path / "containerd" / "certs.d", tmp_path / "docker" / "certs.d"
    write_files(tmp_path, {"containerd/certs.d/": ""})
    link = Path(f"{first}:{second}")
    if is_own:
        link.parent.mkdir(parents=True)
        link.symlink_to(first)
    before = snapshot(tmp_path)
    folder, registry = HostsDir(first, [second]), GHCR
    folder.install(registry, URL)
    assert link.samefile(first)
    folder.restore(registry)
    assert snapshot(tmp_path) == before


def test_restore_after_refused_install(tmp_path: Path) -> None:
    root, later = tmp_path / "certs.d", tmp_path / "later"
    write_files(tmp_path, {"certs.d/": "", "later/ghcr.io/": ""})
    folder, registry = HostsDir(root, [later]), GHCR
    folder.install(registry, URL)
    (later / "ghcr.io" / "hosts.toml").write_text('host = {"https://cache.example" = {}}\n')
    for _ in range(2):
        with pytest.raises(HostsDirRefused, match="write each of its hosts as a table of its own"):
            folder.install(registry, URL)
    assert folder.restore(registry) is Outcome.RESTORED
    assert snapshot(root) == {}


def test_disk_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: HostsDir) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(hosts_dir.os, "link", refuse)
    write_files(tmp_path, {"ghcr.io/hosts.toml": ORIGINAL})
    before = snapshot(tmp_path)
    folder.install(GHCR, URL)
    folder.restore(GHCR)
    assert snapshot(tmp_path) == before


def test_new_folder_includes_default_settings(tmp_path: Path, folder: HostsDir) -> None:
    write_files(
        tmp_path, {"_default/hosts.toml": 'ca = "corp.pem"\n[host."https://cache.example"]\n', "_default/corp.pem": "c"}
    )
    folder.install(GHCR, URL)
    text = (tmp_path / "ghcr.io" / "hosts.toml").read_text()
    assert first_asked(text) == [URL, "https://cache.example", "https://ghcr.io"]
    assert text.startswith('ca = "../_default/corp.pem"\n')


def test_changed_default_settings_are_applied(tmp_path: Path) -> None:
    """Except for a registry whose own file was edited since."""
    mirrors = '[host."https://{}.example"]\n'
    write_files(tmp_path, {"_default/hosts.toml": mirrors.format("old")})
    folder, names = HostsDir(tmp_path), [RegistryName(name) for name in ("ghcr.io", "quay.io")]
    for name in names:
        folder.install(name, URL)
    edited = tmp_path / "quay.io" / "hosts.toml"
    edited.write_text(edited.read_text() + mirrors.format("own"))
    (tmp_path / "_default" / "hosts.toml").write_text(mirrors.format("new"))
    assert [folder.install(name, URL) for name in names] == [Outcome.INSTALLED, Outcome.INSTALLED]
    assert [first_asked(text_for_containerd(tmp_path, name) or "") for name in names] == [
        [URL, "https://new.example", "https://ghcr.io"],
        [URL, "https://old.example", "https://own.example", "https://quay.io"],
    ]
    assert folder.install(names[0], URL) is Outcome.UNCHANGED
    for name in names:
        folder.restore(name)
    assert not (tmp_path / "ghcr.io").exists()


def test_certificates_without_hosts_toml_are_named(tmp_path: Path, folder: HostsDir) -> None:
    files = {"ghcr.io/ca.crt": "", "ghcr.io/a.cert": "", "ghcr.io/a.key": "", "ghcr.io/both.cert": ""}
    write_files(tmp_path, {**files, "_default/corp.crt": ""})
    folder.install(GHCR, URL)
    folder.install(RegistryName("docker.io"), URL)
    own = (tmp_path / "ghcr.io" / "hosts.toml").read_text()
    assert 'ca = ["ca.crt"]\nclient = [["a.cert", "a.key"], ["both.cert", "both.cert"]]\n' in own
    assert 'ca = ["../_default/corp.crt"]\n' in (tmp_path / "docker.io" / "hosts.toml").read_text()
    (tmp_path / "ghcr.io" / "more.crt").write_text("")
    assert folder.install(GHCR, URL) is Outcome.INSTALLED
    assert 'ca = ["ca.crt", "more.crt"]\n' in (tmp_path / "ghcr.io" / "hosts.toml").read_text()


def test_explicit_server(tmp_path: Path) -> None:
    folder, registry = HostsDir(tmp_path), RegistryName("example.local")
    folder.install(registry, URL, server="http://127.0.0.1:5500")
    assert first_asked(text_for_containerd(tmp_path, registry) or "") == [URL, "http://127.0.0.1:5500"]


def test_existing_folder_is_used(tmp_path: Path) -> None:
    write_files(tmp_path, {"registry.example:5000/": ""})
    folder, registry = HostsDir(tmp_path), RegistryName("registry.example:5000")
    folder.install(registry, URL)
    assert [path.name for path in tmp_path.iterdir()] == ["registry.example:5000"]


def test_created_root_folder_is_removed(tmp_path: Path) -> None:
    folder = HostsDir(tmp_path / "etc" / "certs.d")
    assert folder.restore(GHCR) is Outcome.NOT_INSTALLED
    folder.install(GHCR, URL)
    folder.install(RegistryName("_default"), URL)
    assert [file.folder for file in folder.files()] == ["_default", "ghcr.io"]
    assert folder.restore_folder("_default") is Outcome.RESTORED
    assert folder.path.exists()
    assert folder.restore_folder("ghcr.io") is Outcome.RESTORED
    assert not folder.path.exists()


def test_files_without_peerd_are_listed_and_kept(tmp_path: Path, folder: HostsDir) -> None:
    write_files(tmp_path, {"ghcr.io/hosts.toml": ORIGINAL})
    before = snapshot(tmp_path)
    assert folder.files() == [MirrorFile("ghcr.io", ORIGINAL, installed=False)]
    assert folder.restore(GHCR) is Outcome.NOT_INSTALLED
    assert snapshot(tmp_path) == before


@pytest.mark.parametrize(
    ("text", "fault"),
    [("[host", "it is not TOML"), ("\xff\xfe", "hosts.toml is not saved as UTF-8; save it with this encoding$")],
    ids=["not TOML", "not UTF-8"],
)
def test_invalid_file_is_refused_and_kept(text: str, fault: str, tmp_path: Path) -> None:
    write_files(tmp_path, {"ghcr.io/hosts.toml": text.encode("latin-1")})
    before = snapshot(tmp_path)
    with pytest.raises(HostsDirRefused, match=rf"ghcr\.io: .*{fault}"):
        HostsDir(tmp_path).install(GHCR, URL)
    assert snapshot(tmp_path) == before


def test_file_instead_of_the_folder_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "certs.d"
    path.write_text("")
    with pytest.raises(HostsDirRefused, match=rf"^{path}, ghcr\.io: {path}: Not a directory$"):
        HostsDir(path).install(GHCR, URL)
    for read in (HostsDir(path).files, HostsDir(path).installed_folders):
        with pytest.raises(HostsDirRefused, match=r"Not a directory$"):
            read()


def test_joined_path_links_to_first_folder(tmp_path: Path) -> None:
    first, second = tmp_path / "containerd" / "certs.d", tmp_path / "docker" / "certs.d"
    first.mkdir(parents=True)
    name = Path(f"{first}:{second}")
    folder = HostsDir(first, [second])
    for registry in ("ghcr.io", "docker.io"):
        folder.install(RegistryName(registry), URL)
    assert (name / "ghcr.io" / "hosts.toml").samefile(first / "ghcr.io" / "hosts.toml")
    HostsDir(first).restore(GHCR)
    assert (name / "docker.io").exists()
    HostsDir(first).restore(RegistryName("docker.io"))
    assert list(first.parent.iterdir()) == [first]

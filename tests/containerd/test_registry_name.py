"""Names of registries, and the folders in which containerd looks for their mirror files."""

import pytest

from app.containerd.mirrors.lookup import RegistryName


@pytest.mark.parametrize(
    ("text", "folders", "new_folder", "server"),
    [
        ("ghcr.io", ("ghcr.io",), "ghcr.io", "https://ghcr.io"),
        ("docker.io", ("docker.io",), "docker.io", "https://registry-1.docker.io"),
        ("registry.example:5000", ("registry.example_5000_", "registry.example:5000"), "registry.example_5000_",
         "https://registry.example:5000"),
        ("10.0.0.1:5000", ("10.0.0.1_5000_", "10.0.0.1:5000"), "10.0.0.1_5000_", "https://10.0.0.1:5000"),
        ("[2001:db8::1]:5000", ("[2001:db8::1]_5000_", "[2001:db8::1]:5000"),
         "[2001:db8::1]_5000_", "https://[2001:db8::1]:5000"),
        pytest.param("[2001:db8::1]", ("[2001:db8:_1]_", "[2001:db8::1]"), "[2001:db8::1]", "https://[2001:db8::1]",
                     id="containerd reads the last group of an IPv6 address as a port"),
        ("_default", ("_default",), "_default", None),
        pytest.param("localhost:5000", ("localhost_5000_", "localhost:5000"), "localhost_5000_", None,
                     id="containerd chooses the scheme for registries on this machine"),
        ("127.0.0.1:5000", ("127.0.0.1_5000_", "127.0.0.1:5000"), "127.0.0.1_5000_", None),
        ("[::1]:5000", ("[::1]_5000_", "[::1]:5000"), "[::1]_5000_", None),
    ],
)  # fmt: skip
def test_folders_and_server(text: str, folders: tuple[str, ...], new_folder: str, server: str | None) -> None:
    registry = RegistryName(text)
    assert (registry.folders, registry.new_folder, registry.server) == (folders, new_folder, server)


@pytest.mark.parametrize("name", ["ghcr.io", "registry.example_5000_", "my_registry_5000_", "[::1]_5000_", "_default"])
def test_folder_of_registry(name: str) -> None:
    registry = RegistryName.of_folder(name)
    assert registry is not None
    assert registry.new_folder == name


@pytest.mark.parametrize(
    "name", ["", ".", "..data", "a b", "host:99999", "[::g]", "[]", "::1", "lost+found", "-a", "user@host"]
)
def test_other_folders(name: str) -> None:
    assert RegistryName.of_folder(name) is None

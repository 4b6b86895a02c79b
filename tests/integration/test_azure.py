"""Azure's own SDK downloads from Azurite, the emulator of Azure Storage, through `/blobs`."""

import base64
import datetime as dt
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from azure.core.exceptions import HttpResponseError
from azure.storage.blob import BlobClient, BlobServiceClient, generate_blob_sas

from tests.support import made
from tests.support.needs import installed_by
from tests.support.nodes import Node, wait_until_agreed
from tests.support.origin import Origin, file
from tests.support.ports import free_port, listens
from tests.support.program import running
from tests.upstream.conversation import Asked, Wire, response

pytestmark = pytest.mark.system

ACCOUNT, KEY, CONTAINER = "account", base64.b64encode(b"made up").decode(), "files"
MIB = 1 << 20


@dataclass(frozen=True)
class Azurite:
    url: str
    log: Path

    def upload(self, name: str, data: bytes) -> None:
        with BlobClient(self.url, CONTAINER, name, credential={"account_name": ACCOUNT, "account_key": KEY}) as blob:
            blob.upload_blob(data)

    def through(self, node: Node, name: str, key: str = KEY) -> BlobClient:
        """A client with a SAS that gets a blob in parts of a MiB."""
        expiry = dt.datetime.now(dt.UTC) + dt.timedelta(hours=1)
        sas = generate_blob_sas(ACCOUNT, CONTAINER, name, account_key=key, permission="r", expiry=expiry)
        url = f"http://{node.netloc}/blobs/{self.url}"
        return BlobClient(url, CONTAINER, name, credential=sas, max_single_get_size=MIB, max_chunk_get_size=MIB)

    def sent_bytes(self, name: str) -> int:
        return sum(map(int, re.findall(rf'"GET \S+/{re.escape(name)}\?[^"]*" 20\d (\d+)', self.log.read_text())))


@pytest.fixture(scope="module")
def azurite(new_folder: Callable[[], Path]) -> Iterator[Azurite]:
    program, port = installed_by("npm_programs.sh", "azurite") / "azurite-blob", free_port()
    options = ["--blobHost", "127.0.0.1", "--blobPort", str(port), "--inMemoryPersistence", "--skipApiVersionCheck"]
    # From 3.34 on, Azurite also needs --disableTelemetry.
    command = ["env", f"AZURITE_ACCOUNTS={ACCOUNT}:{KEY}", program, *options]
    found = Azurite(f"http://127.0.0.1:{port}/{ACCOUNT}", new_folder() / "log")
    with running("azurite", command, found.log, ready=lambda: listens("127.0.0.1", port), package="coreutils"):
        with BlobServiceClient(found.url, {"account_name": ACCOUNT, "account_key": KEY}) as service:
            service.create_container(CONTAINER)
        yield found


def test_three_nodes_read_a_blob_for_one_copy(azurite: Azurite, patient_nodes: list[Node]) -> None:
    name, data = "disks/one.img", made.content("azure", 6 * MIB + 17)
    azurite.upload(name, data)
    for node in patient_nodes:
        with azurite.through(node, name) as blob:
            assert blob.download_blob(3 * MIB - 5, 100).readall() == data[3 * MIB - 5 : 3 * MIB + 95]
            assert blob.download_blob(max_concurrency=3).readall() == data
            assert blob.download_blob(5 * MIB).readall() == data[5 * MIB :]
            assert blob.get_blob_properties().size == len(data)
        wait_until_agreed(patient_nodes)
    print(f"Azurite has sent {azurite.sent_bytes(name)} bytes of a blob with {len(data)}")
    assert len(data) <= azurite.sent_bytes(name) <= 1.1 * len(data)
    with azurite.through(patient_nodes[0], name, base64.b64encode(b"wrong").decode()) as blob:
        with pytest.raises(HttpResponseError) as refusal:
            blob.download_blob()
        assert refusal.value.status_code == 403


def test_empty_blob(azurite: Azurite, nodes: list[Node]) -> None:
    azurite.upload("empty", b"")
    with azurite.through(nodes[0], "empty") as blob:
        assert blob.download_blob().readall() == b""


def test_token_is_sent_with_the_version_of_the_api(origin: Origin, nodes: list[Node]) -> None:
    """Azure Storage requires that, but Azurite does not."""
    data = made.content("token", 2 * MIB)

    async def script(asked: Asked, wire: Wire) -> None:
        is_accepted = (asked.authorization, asked.headers.get("x-ms-version")) == ("Bearer made-up", "2023-11-03")
        await (file(data, ETag='"0x8DC5EED"')(asked, wire) if is_accepted else wire.send(response(403)))

    headers = {"Authorization": "Bearer made-up", "x-ms-version": "2023-11-03", "Range": "bytes=0-0"}
    target = f"/blobs/{origin.at('/files/private', script)}"
    for start in (5, MIB + 5):  # The second request is for a known target.
        reply = nodes[0].ask(target, headers=headers | {"x-ms-range": f"bytes={start}-{start + 9}"})
        assert (reply.status, reply.body) == (206, data[start : start + 10])

"""Labels the images and files that clients and preheats get. `app.hub.files` does the same for models."""

from typing import Any

from app.consent.access import Access, Staleness
from app.content.digest import Digest
from app.content.location import FileAtUrl, Location, ManifestInRegistry
from app.content.names import Name
from app.observability.labels import Label, Labels
from app.reading.library import Found
from app.reading.manifests import FoundManifest
from app.upstream import normal_registry, normal_repository


class LabellingAccess(Access):
    """Records the names of requests that the gate has admitted. Layers need none, because manifests list them."""

    def __init__(self, labels: Labels, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._labels = labels

    async def find(self, location: Location) -> Found:
        """Find a blob or file that the client may read, and label a file with its URL."""
        found = await super().find(location)
        if isinstance(location, FileAtUrl) and location.repository is None and found.entry is not None:
            meta = found.entry.meta
            self._labels.add(
                Label("file", location.name, meta.content_id, meta.size), is_anonymous=location.is_anonymous
            )
        return found

    async def find_manifest(
        self, location: ManifestInRegistry, staleness: Staleness = Staleness.IN_OUTAGE
    ) -> FoundManifest:
        """Find a manifest that the client may read. It also gets a label by digest, which stays if its tag moves."""
        found = await super().find_manifest(location, staleness)
        repository = f"{normal_registry(location.registry)}/{normal_repository(location.registry, location.repository)}"
        names = [f"{repository}@{found.digest}"]
        if not isinstance(location.reference, Digest):
            names.append(f"{repository}:{location.reference}")
        for name in names:
            label = Label("image", name, str(found.digest), len(found.data), Name.of_scope(repository).identity)
            self._labels.add(label, is_anonymous=location.authorization is None)
        return found

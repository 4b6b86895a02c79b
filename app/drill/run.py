"""Sends the requests of a drill to the local node, a few at a time, and collects the results."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import batched
from typing import NamedTuple

from app.api.models import RegistryCheckRequest, RegistryVerdict, SimulatedPull, SimulationRequest
from app.api_client import api
from app.api_client.node import NodeClient
from app.content.digest import Digest
from app.content.reference import ImageReference
from app.drill.workloads import Inventory, Pull, credentials_for
from app.errors import BadRequest
from app.upstream.auth.credentials import Credential

AT_ONCE = 4

FAILURES_MAX = 3
"""After this many checks in a row without a usable response, a registry is not asked again."""

CHECK_SECONDS = 6 * 3600.0
"""How long the node may take for a check. It limits each request itself, but a download may be large."""

_LIST_MAX, _IMAGES_MAX, _ITEMS_MAX = 16, 1000, 10_000
"""The limits of the API for digests and platforms, for image names, and for the list of cached content."""

ShowProgress = Callable[[str, int, int], None]
"""Receives the name of a phase, the number of its finished requests, and the number of all its requests."""


class Check(NamedTuple):
    """An image, and the credential with which the registry is asked about it."""

    image: ImageReference
    credential: Credential | None

    @property
    def login(self) -> tuple[str, Credential | None]:
        """The registry and the credential."""
        return self.image.registry, self.credential


@dataclass(frozen=True, slots=True)
class Results:
    """The registry's verdicts, the result of each pull, and remarks on what the drill could not find out."""

    verdicts: Mapping[Check, RegistryVerdict]
    pulls: Mapping[Pull, SimulatedPull]
    remarks: Sequence[str]


def checks_of(pull: Pull) -> list[Check]:
    """Return the kubelet's attempts at a pull."""
    return [Check(pull.image, one) for one in pull.credentials or [None]]


@dataclass(slots=True)
class Drill:
    """One drill. `key` is the node's TLS key, and `fetches` says whether to download missing layers."""

    node: NodeClient
    key: bytes | None
    fetches: bool
    show_progress: ShowProgress
    _failures: Counter[str] = field(default_factory=Counter)
    _rejected: dict[tuple[str, Credential | None], RegistryVerdict] = field(default_factory=dict)
    _remarks: list[str] = field(default_factory=list)

    def run(self, inventory: Inventory) -> Results:
        """Ask the registries, and then simulate each pull. Raises the errors of `api`."""
        api.select_authorized(self.node, [], None, self.key)  # A node that refuses the key must not get a secret.
        pulls = list({pull: None for some in inventory.pulls.values() for pull in some})
        platforms: defaultdict[Check, set[str]] = defaultdict(set)
        for pull in pulls:
            for check in checks_of(pull):
                platforms[check].add(pull.platform)
        checks = [*platforms, *self._of_other_repositories(inventory, platforms)]

        def ask(one: Check) -> RegistryVerdict:
            return self._check(one, inventory.running.get(one.image, ()), platforms.get(one, ()))

        # Each password is tried alone first, because registries lock an account after some failed logins.
        first = list({one.login: one for one in reversed(checks)}.values())
        verdicts = self._each("Trying the pull secrets", ask, first)
        verdicts |= self._each("Asking the registries", ask, [one for one in checks if one not in verdicts])
        return Results(verdicts, self._each("Simulating the pulls", self._simulate, pulls), self._remarks)

    def _of_other_repositories(self, inventory: Inventory, checks: Iterable[Check]) -> Iterator[Check]:
        """Yield a check for each further repository in which a secret is authorized, although no pod uses it there.

        A revoked secret would otherwise still work there in an outage.
        """
        entries = {entry: None for keyring in inventory.secrets.values() for entry in keyring}
        covered = {(one.login, one.image.repository) for one in checks}
        images = self._image_of_each_repository() if entries else []
        for pattern, credential in entries:
            matching = (Check(one, credential) for one in images if credentials_for(one, [(pattern, credential)]))
            open_checks = {str(one.image): one for one in matching if (one.login, one.image.repository) not in covered}
            for names in batched(open_checks, _IMAGES_MAX, strict=False):
                for name in api.select_authorized(self.node, list(names), credential.basic, self.key):
                    yield (check := open_checks[name])
                    covered.add((check.login, check.image.repository))

    def _image_of_each_repository(self) -> list[ImageReference]:
        """Return the most recently used image of each repository that the nodes can name, by its digest."""
        listed = api.items(self.node, all_nodes=True, limit=_ITEMS_MAX, key=self.key)
        if listed.missing or listed.total > len(listed.items):
            self._remarks.append(
                "`peerd ls --cluster` is incomplete, so a secret may not have been tried in all of its repositories."
            )
        images = {}
        for item in reversed(listed.items):
            if item.kind == "image" and item.name is not None:
                try:
                    image = replace(ImageReference.parse(item.name), tag=None, digest=Digest.parse(item.id))
                except BadRequest:  # containerd accepts any name.
                    continue
                images[image.registry, image.repository] = image
        return list(images.values())

    def _check(self, check: Check, running: Collection[Digest], platforms: Collection[str]) -> RegistryVerdict:
        registry = check.image.registry
        rejected = self._rejected.get(check.login)
        # Without an error, the node credential has worked in the secret's place, and other images need that too.
        if rejected is not None and rejected.error is not None:
            return rejected
        if self._failures[registry] >= FAILURES_MAX:
            return RegistryVerdict(outcome="unanswered", error=None, fetched_bytes=0)
        request = RegistryCheckRequest(
            image=str(check.image),
            running=sorted(map(str, running))[:_LIST_MAX],
            platforms=sorted(one for one in platforms if one.startswith("linux/"))[:_LIST_MAX],
            fetch=self.fetches,
        )
        node = replace(self.node, silence_seconds=CHECK_SECONDS)
        verdict = api.check_at_registry(node, request, None if rejected else _header(check), self.key)
        self._failures[registry] = self._failures[registry] + 1 if verdict.outcome == "unanswered" else 0
        if rejected is not None:
            return verdict if verdict.outcome == "unanswered" else verdict.model_copy(update={"outcome": "rejected"})
        if verdict.outcome == "rejected":
            self._rejected[check.login] = verdict
        return verdict

    def _simulate(self, pull: Pull) -> SimulatedPull:
        """Return the result of the first attempt that works, or else that of the attempt that has come furthest."""
        request, failed = SimulationRequest(image=str(pull.image), platform=pull.platform), []
        for check in checks_of(pull):
            if (result := api.simulate_pull(self.node, request, _header(check), self.key)).obstacle is None:
                return result
            failed.append(result)
        return next((one for one in failed if one.obstacle != "no_access"), failed[0])

    def _each[Task, Result](
        self, phase: str, work: Callable[[Task], Result], tasks: Sequence[Task]
    ) -> dict[Task, Result]:
        results: dict[Task, Result] = {}
        with ThreadPoolExecutor(AT_ONCE) as threads:
            try:
                for task, result in zip(tasks, threads.map(work, tasks, buffersize=16 * AT_ONCE), strict=True):
                    results[task] = result
                    self.show_progress(phase, len(results), len(tasks))
            except BaseException:
                self.node.requests.abort()
                raise
        return results


def _header(check: Check) -> str | None:
    return None if check.credential is None else check.credential.basic

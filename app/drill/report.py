"""Turns the results of a drill into its report: for each pull that would fail, the reason and the step that helps.

`peerd drill --json` prints a `Report` with the names of these fields. No I/O.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from app.api.models import RegistryVerdict, SimulatedPull
from app.content.reference import ImageReference
from app.drill.run import Results, checks_of
from app.drill.workloads import Inventory, Pull, credentials_for
from app.upstream.auth.credentials import Credential

_KEEP = "add the image to peerd.keep"
_FETCH = "run the drill with --fetch"

_NO_PEERD = "peerd is not running on the node of a pod", "let peerd run on such nodes, or move the workload"

_WHATEVER_THE_REGISTRY_SAYS = {
    "not_linux": ("peerd runs only on Linux", "put the image into your node image"),
    "not_mirrored": ("peerd does not mirror {registry}", "add {registry} to peerd.hosts"),
    "not_listed": (
        "only _default covers {registry}, so containerd gets no stale tag",
        "add {registry} to peerd.hosts",
    ),
    "strict_consent": (
        "with --consent upstream, a new node needs the registry's own access check",
        "set peerd.upstream.consent to auto",
    ),
    "imported": ("the image was imported, so it stays on its node", _KEEP),
    "no_platform": (
        "the image has no manifest for {platform}",
        "build the image for {platform}, or give the pods a node selector",
    ),
}

_GAPS = {
    "unknown_image": "no node has the image",
    "missing_layers": "some layers are on no node",
    "no_access": "peerd has no record that the pod may pull the image",
}


@dataclass(frozen=True, slots=True)
class ImageReport:
    """One image of a workload on one platform.

    `nodes` have its rarest layer. `reason` and `step` are None if nothing needs attention.
    """

    image: str
    platform: str
    nodes: int
    obstacle: str | None
    reason: str | None
    step: str | None


@dataclass(frozen=True, slots=True)
class WorkloadReport:
    """Whether a workload would start on a new node during an outage."""

    namespace: str
    kind: str
    name: str
    starts: bool
    images: Sequence[ImageReport]


@dataclass(frozen=True, slots=True)
class DeniedSecret:
    """A pull secret that now gets nothing private from these repositories, or from all of these registries."""

    secret: str
    denied_in: Sequence[str]


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a drill. `remarks` say what the drill could not find out."""

    workloads: Sequence[WorkloadReport]
    denied_secrets: Sequence[DeniedSecret]
    remarks: Sequence[str]
    fetched_bytes: int


def report_of(inventory: Inventory, results: Results) -> Report:
    """Return the report of a drill."""
    workloads = []
    for workload, pulls in sorted(inventory.pulls.items()):
        images = [_image_report(pull, secrets, results) for pull, secrets in pulls.items()]
        starts = all(one.obstacle is None for one in images)
        workloads.append(WorkloadReport(workload.namespace, workload.kind, workload.name, starts, images))
    return Report(
        workloads,
        list(_denied_secrets(inventory, results)),
        [*_unanswered(results), *_untried(inventory, results), *results.remarks],
        sum(one.fetched_bytes for one in results.verdicts.values()),
    )


def _image_report(pull: Pull, secrets: Sequence[str], results: Results) -> ImageReport:
    result = results.pulls[pull]
    if pull.lacks_peerd and result.obstacle != "not_linux":
        return ImageReport(str(pull.image), pull.platform, result.nodes, "no_peerd", *_NO_PEERD)
    reason, step = _advice(pull, secrets, result, [results.verdicts[one] for one in checks_of(pull)])
    return ImageReport(str(pull.image), pull.platform, result.nodes, result.obstacle, reason, step)


def _advice(
    pull: Pull, secrets: Sequence[str], result: SimulatedPull, verdicts: Sequence[RegistryVerdict]
) -> tuple[str | None, str | None]:
    """Return the reason why a pull needs attention, and the step that helps."""
    if result.obstacle is None:
        return ("only one node has the whole image", _KEEP) if result.nodes == 1 else (None, None)
    if result.obstacle in _WHATEVER_THE_REGISTRY_SAYS:
        names = {"registry": pull.image.registry, "platform": pull.platform}
        reason, step = _WHATEVER_THE_REGISTRY_SAYS[result.obstacle]
        return reason.format_map(names), step.format_map(names)
    gap = _GAPS[result.obstacle]
    by_outcome = {one.outcome: one for one in verdicts}
    if (accepted := by_outcome.get("accepted")) is not None and accepted.error is not None:
        return f"{gap}, and their download has failed: {accepted.error}", f"remove that cause, and {_FETCH}"
    if result.obstacle == "missing_layers" and any(one.fetched_bytes for one in verdicts):
        return "the cache has already evicted layers that the drill has downloaded", _KEEP
    if any(one.error is None and one.outcome != "unanswered" for one in verdicts):
        return gap, _FETCH if result.obstacle == "missing_layers" else "pull the image once on any node"
    if "unanswered" in by_outcome:
        return gap, f"{_FETCH} when {pull.image.registry} responds"
    return _after_refusal(pull, secrets, by_outcome.get("refused"))


def _after_refusal(pull: Pull, secrets: Sequence[str], refused: RegistryVerdict | None) -> tuple[str, str]:
    """Return the advice for a pull that the registry has denied, or has `refused` in another way."""
    if pull.absent_secrets:
        return (
            f"the pull secret {', '.join(pull.absent_secrets)} is not in the input",
            "add that Secret to the input, or create it with the type kubernetes.io/dockerconfigjson",
        )
    if refused is not None:
        hidden = ", or give peerd a node credential if the image is private" if not secrets else ""
        return f"the registry refuses the image: {refused.error}", f"deploy an image that the registry serves{hidden}"
    if secrets:
        return f"the registry denies the pull secret {', '.join(secrets)}", "put a valid password into that Secret"
    return (
        "the registry wants a login, and the pod has no pull secret for it",
        "give peerd a node credential, such as peerd.upstream.credentialProvider for a cloud login",
    )


def _denied_secrets(inventory: Inventory, results: Results) -> Iterator[DeniedSecret]:
    denials = defaultdict[Credential | None, list[tuple[ImageReference, str]]](list)
    for (image, credential), verdict in results.verdicts.items():
        if verdict.outcome == "rejected":
            denials[credential].append((image, image.registry))
        elif verdict.outcome == "denied":
            denials[credential].append((image, f"{image.registry}/{image.repository}"))
    for name, keyring in sorted(inventory.secrets.items()):
        places = {place for entry in keyring for image, place in denials[entry[1]] if credentials_for(image, [entry])}
        if places:
            yield DeniedSecret(name, sorted(places))


def _untried(inventory: Inventory, results: Results) -> Iterator[str]:
    """Yield a remark for each secret that no check has used, if the input has only secrets, as for a revocation."""
    if inventory.pulls:
        return
    tried = {check.credential for check in results.verdicts}
    for name, keyring in sorted(inventory.secrets.items()):
        if tried.isdisjoint(credential for _, credential in keyring):
            yield (
                f"{name} was not tried, because peerd can name no repository in which it is still authorized."
                " To try it anyway, add the nodes and a pod that uses it to the input."
            )


def _unanswered(results: Results) -> Iterator[str]:
    failed = [(one.image.registry, verdict) for one, verdict in results.verdicts.items()]
    failed = [(registry, verdict) for registry, verdict in failed if verdict.outcome == "unanswered"]
    errors = {registry: verdict.error for registry, verdict in failed if verdict.error}
    for registry, count in sorted(Counter(registry for registry, _ in failed).items()):
        yield f"{count} of the checks at {registry} got no usable response, so they changed nothing: {errors.get(registry)}"

"""The images of histories about starts. Several teams build on the same bases, and two forge their manifests."""

from dataclasses import replace

from tests.search.histories.upstream import ROBOT
from tests.search.histories.versions import (
    Version,
    digest_of,
    in_index,
    made,
    with_layers,
)

OPEN, FREE, RED, BLUE, CLOUD = (f"{team}/app" for team in ("open", "free", "red", "blue", "cloud"))

KUBELET = "kubelet"
"""In place of a person: the password from the kubelet's own provider, which is new for each pull."""

READERS = {RED: ("alice", "ann", "amy"), BLUE: ("bob", "ann", ROBOT), CLOUD: (KUBELET, ROBOT)}
"""Those of the private repositories."""

UNUSED_SECRET = "amy"
"""The registry would accept it, but pods have it only during outages."""

PUBLIC_BASE, PRIVATE_BASE = made("public base", 600), made("private base", 600)
FORGERIES = ("layer", "layers", "config", "manifest", "image")


def _honest(tag: str, base: bytes) -> Version:
    image = with_layers(tag, 1, made(f"{tag} config", 300), base, made(tag, 900))
    return in_index(tag, image) if tag.endswith(":all") else image


def forged_tag(repository: str, what: str, victim: str) -> str:
    return f"{repository}:{what}-of-{victim.partition('/')[0]}"


def victim_of(tag: str) -> str:
    """A manifest that a forger has pushed is in that repository too, so it cannot be what another forgery steals."""
    return f"{tag.rpartition('-')[2]}/app:{3 if ':image-' in tag else 2}"


def _forged(tag: str, what: str) -> Version:
    """It lists parts of a private image, which its own repository lacks."""
    victim = HONEST[victim_of(tag)]
    _, config, *layers = victim.parts.values()
    own_config = made(f"{tag} config", 300)
    if what == "layer":  # Its configuration says that the layer is the public base, so containerd may skip it.
        image = with_layers(tag, 1, own_config, layers[-1])
        image = replace(image, layers=dict.fromkeys(image.layers, digest_of(PUBLIC_BASE)))
    elif what == "manifest":
        image = in_index(tag, victim)
    elif what == "image":  # The forger has pushed the victim's manifest.
        image = replace(victim, tag=tag)
    else:
        image = with_layers(tag, 1, config if what == "config" else own_config, *layers)
    foreign = image.parts.keys() & victim.parts.keys()
    own = {image.id, digest_of(PRIVATE_BASE)} if image.repository == BLUE else {image.id}
    return replace(image, foreign=frozenset(foreign - own))


_BASES = {"1": PUBLIC_BASE, "2": PRIVATE_BASE, "3": PRIVATE_BASE, "all": PRIVATE_BASE}

HONEST = {
    f"{repository}:{name}": _honest(f"{repository}:{name}", base if repository in READERS else PUBLIC_BASE)
    for repository in (OPEN, FREE, *READERS)
    for name, base in _BASES.items()
}
FORGED = {
    tag: _forged(tag, what)
    for repository in (FREE, BLUE)
    for what in FORGERIES
    for tag in (forged_tag(repository, what, RED), forged_tag(repository, what, CLOUD))
}
CATALOG = HONEST | FORGED

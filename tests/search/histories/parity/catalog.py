"""The images of histories about parity. Public and private repositories share their bases."""

from dataclasses import replace
from functools import cache

from tests.search.histories.upstream import ROBOT
from tests.search.histories.versions import Version, in_index, made, repository_of, with_layers

OPEN, FREE, RED, BLUE, GROUP = (f"{team}/app" for team in ("open", "free", "red", "blue", "group"))
"""OPEN is always public, and FREE at first. In GROUP, anonymous clients see other images than its members do."""

SERVICES = tuple(f"red/service{number}" for number in range(70))

READERS = {
    FREE: ("alice", "ann"),
    RED: ("alice", "ann", "cloud"),
    BLUE: ("bob", "ann", "cloud", ROBOT),
    GROUP: ("alice", "ann", ROBOT),
    **dict.fromkeys(SERVICES, ("alice", "cloud", ROBOT)),
}
"""The users that may read each repository while it is private."""

PERSONS = ("alice", "ann", "bob", "cloud", "eve")

TEAM_HOST = "blue.test"
"""A team's own registry. It is listed, needs no login, and sends noise for the layers that it lacks."""

NAMES = ("1", "2", "all")
TAGS = tuple(f"{repository}:{name}" for repository in (OPEN, FREE, RED, BLUE, GROUP) for name in NAMES)
UNKNOWN_TAG = f"{OPEN}:local"
"""The registry has never had it."""

_COMMON_BASE, _PRIVATE_BASE = made("common base", 600), made("private base", 600)


@cache
def image_at(tag: str, number: int, origin: str = "pipeline") -> Version:
    """Images of different origins have only their bases in common."""
    base = _COMMON_BASE if tag.endswith(":1") or repository_of(tag) == OPEN else _PRIVATE_BASE
    name = f"{tag} {number} {origin}"
    image = with_layers(tag, number, made(f"{name} config", 300), base, made(name, 900))
    return in_index(tag, image) if tag.endswith(":all") else image


def own_layer(image: Version) -> str:
    return list(image.layers)[-1]


@cache
def forgery(host: str, victim: Version) -> Version:
    """A public image that lists the victim's own layer. At TEAM_HOST, its repository has the name of the victim's."""
    repository = victim.repository if host == TEAM_HOST else OPEN
    tag, layer = f"{repository}:with-{victim.id[-8:]}", own_layer(victim)
    image = with_layers(tag, 1, made(f"{tag} config", 300), victim.parts[layer], made(tag, 900))
    return replace(image, foreign=frozenset({layer}), host=host)

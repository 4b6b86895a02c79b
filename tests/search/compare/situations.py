"""Generates situations from seeds: servers, the settings of the machines, and a history of pulls or downloads. Pure."""

import random
from dataclasses import dataclass, replace
from typing import Literal


@dataclass(frozen=True)
class Runtime:
    """The containerd of a machine. Those that discard layers also have passwords in `registry.configs`.

    containerd 2 then pulls by itself. Otherwise it uses its transfer service, and fetches layers in parts.
    `has_files`: whether the node can read its content folder.
    """

    release: int
    discards: bool
    has_files: bool = True


MACHINES = {
    "a": Runtime(1, False, has_files=False),
    "b": Runtime(1, True),
    "c": Runtime(2, False),
    "d": Runtime(2, True),
}


@dataclass(frozen=True, kw_only=True)
class Server:
    """A registry, a mirror or a blob store.

    Attributes:
        tls: who has issued its certificate. `client`: the company, and clients need one too.
        login: how clients prove who they are. With `token`, anonymous clients need one too.
        is_private: whether only the password or the signature gives access.
        short_tokens: whether tokens expire between two pulls.
        redirects: whether bytes come from another host; `once`: by links that work only once.
        limits: whether the first two requests for each path get a 429.
        slow: what takes long: each response, or the DNS name of the token server.
        has_etags: whether files have validators.
    """

    tls: Literal["public", "company", "client", "unknown", "none"] = "public"
    login: Literal["basic", "token", "signature"] | None = None
    is_private: bool = False
    short_tokens: bool = False
    redirects: Literal["always", "once"] | None = None
    limits: bool = False
    slow: Literal["responses", "name"] | None = None
    has_ranges: bool = True
    has_etags: bool = True


@dataclass(frozen=True, kw_only=True)
class Mirror:
    """A mirror that the machines had before peerd.

    Attributes:
        has: what it has under the registry's tag.
        is_server: whether the file's `server` names it, so that the registry is never asked.
        needs_header: whether it refuses requests without a header of the file.
        is_second: whether the file names the registry as a host before it.
    """

    server: Server
    has: Literal["same", "patched", "nothing"]
    is_server: bool
    resolves: bool
    overrides_path: bool
    needs_header: bool
    is_second: bool = False


@dataclass(frozen=True, kw_only=True)
class Pull:
    """A pull through CRI, or a download with curl.

    Attributes:
        peerd: on the side with peerd, whether it is there for this pull.
        what: `wrong size` is the tag of another repository, whose manifest has a wrong size for the same layer.
        is_cancelled: whether the kubelet gives up when containerd has stored most of the layer.
    """

    machine: str
    password: Literal["right", "wrong"] | None
    what: Literal["tag", "digest", "wrong size", "file", "range", "suffix", "head", "unless unchanged"]
    peerd: Literal["runs", "not installed", "restarts"] = "runs"
    is_cancelled: bool = False


@dataclass(frozen=True)
class Change:
    """Something that happens at the servers, and stays so.

    Attributes:
        kind: `closed`: the content becomes private. `fault`: requests of one `step` get `status`.
        at: the servers that it applies to.
    """

    kind: Literal["moved", "deleted", "revoked", "closed", "refuses", "no name", "fault"]
    at: Literal["all", "origin", "mirror"] = "all"
    step: Literal["any", "token", "tag", "manifest", "bytes"] = "any"
    status: int = 0


@dataclass(frozen=True, kw_only=True)
class Situation:
    """What is played once without peerd and once with it.

    Attributes:
        origin: the registry, or the server of the file.
        is_listed: whether `--hosts` names the registry, or only `_default` covers it.
        has_configured_password: whether containerd has the password in `registry.configs`.
        broken_mirrors: the file's first hosts, by the status that each gives to all requests. 0 refuses connections.
    """

    seed: int
    is_file: bool
    origin: Server
    history: tuple[Pull | Change, ...]
    mirror: Mirror | None = None
    is_listed: bool = True
    has_configured_password: bool = False
    broken_mirrors: tuple[int, ...] = ()

    @property
    def servers(self) -> list[Server]:
        return [*([self.mirror.server] if self.mirror else []), self.origin]

    @property
    def has_cancelled_pull(self) -> bool:
        return any(isinstance(step, Pull) and step.is_cancelled for step in self.history)

    def changes_before(self, number: int) -> list[Change]:
        return [step for step in self.history[:number] if isinstance(step, Change)]

    def __str__(self) -> str:
        settings = {name: value for name, value in vars(self).items() if name != "history"}
        return "\n".join([str(settings), *(f"{number}. {step}" for number, step in enumerate(self.history))])


def situation(seed: int) -> Situation:
    """The same seed always gives the same situation."""
    rng = random.Random(seed)
    if rng.random() < 0.2:
        return _download(seed, rng)
    return _with_cancelled_pull(_with_more_hosts(_pull(seed, rng), rng), rng)


def _with_cancelled_pull(one: Situation, rng: random.Random) -> Situation:
    """Only where the first pull gets its layer from the registry, through the node."""
    first = one.history[0]
    is_plain = one.mirror is None and not (one.broken_mirrors or one.has_configured_password) and one.origin.has_ranges
    is_through_node = isinstance(first, Pull) and first.peerd == "runs" and first.what != "wrong size"
    if is_plain and is_through_node and rng.random() < 0.4:
        return replace(one, history=(replace(first, is_cancelled=True), *one.history))
    return one


def _with_more_hosts(one: Situation, rng: random.Random) -> Situation:
    if one.mirror is not None and not one.mirror.is_server and rng.random() < 0.3:
        one = replace(one, mirror=replace(one.mirror, is_second=True))
    if one.is_listed and rng.random() < 0.25:
        statuses = rng.sample([0, 400, 403, 404, 429, 500, 502, 503], rng.randint(1, 2))
        one = replace(one, broken_mirrors=tuple(statuses))
    return one


def _pull(seed: int, rng: random.Random) -> Situation:
    origin, mirror = _registry(rng, private=0.45), None
    if rng.random() < 0.35:
        is_server = rng.random() < 0.3
        mirror = Mirror(
            server=_registry(rng, private=0.15),
            has=_one(rng, same=1, patched=2, nothing=1),
            is_server=is_server,
            resolves=is_server or rng.random() < 0.8,
            overrides_path=rng.random() < 0.3,
            needs_header=rng.random() < 0.25,
        )
    is_private = origin.is_private or (mirror is not None and mirror.server.is_private)
    is_configured = is_private and rng.random() < 0.15
    machines = rng.sample([name for name, one in MACHINES.items() if one.discards or not is_configured], 2)

    def pull(machine: str, *, is_first: bool = False) -> Pull:
        password = _one(rng, right=8 if is_first else 3, wrong=1, none=1) if is_private else _one(rng, none=6, wrong=1)
        return Pull(
            machine=machine,
            password=None if is_configured else password,
            what=_one(rng, tag=5, digest=1),
            peerd=rng.choices(["runs", "not installed", "restarts"], [4, 1, 1])[0] if is_first else "runs",
        )

    history: list[Pull | Change] = []
    if rng.random() < 0.15:
        history.append(_failure(rng, ["token", "tag", "manifest", "bytes"], has_mirror=mirror is not None))
    if rng.random() < 0.08:
        history.append(replace(pull(machines[1]), what="wrong size"))
    history.append(pull(machines[0], is_first=True))
    if (
        kind := _one(rng, none=4, failure=5, moved=1, deleted=1, revoked=is_private, closed=not is_private)
    ) == "failure":
        history.append(_failure(rng, ["token", "tag", "manifest", "bytes"], has_mirror=mirror is not None))
    elif kind is not None:
        history.append(Change(kind))
    history.append(pull(machines[1]))
    if rng.random() < 0.3:
        history.append(pull(machines[0]))
    return Situation(
        seed=seed,
        is_file=False,
        origin=origin,
        history=tuple(history),
        mirror=mirror,
        is_listed=mirror is not None or origin.tls != "public" or rng.random() < 0.8,
        has_configured_password=is_configured,
    )


def _registry(rng: random.Random, *, private: float) -> Server:
    is_private = rng.random() < private
    return Server(
        tls=_one(rng, public=12, company=5, client=2, unknown=1),
        login=_one(rng, token=2, basic=1) if is_private else _one(rng, token=1, none=1),
        is_private=is_private,
        short_tokens=rng.random() < 0.3,
        redirects=_one(rng, none=6, always=3, once=1),
        limits=rng.random() < 0.08,
        slow=_one(rng, none=10, responses=1, name=1),
        has_ranges=rng.random() < 0.85,
    )


def _download(seed: int, rng: random.Random) -> Situation:
    login = _one(rng, none=2, basic=1, signature=2)
    origin = Server(
        tls=_one(rng, public=8, unknown=1, none=3) or "none",
        login=login,
        is_private=login is not None,
        redirects=_one(rng, none=6, always=3, once=1),
        slow=_one(rng, none=10, responses=1),
        has_ranges=rng.random() < 0.8,
        has_etags=rng.random() < 0.85,
    )

    def download(machine: str) -> Pull:
        what = rng.choices(["file", "range", "suffix", "head", "unless unchanged"], [6, 2, 1, 1, 1])[0]
        return Pull(machine=machine, password=_one(rng, right=5, wrong=1, none=1) if login else None, what=what)

    first, second = rng.sample(list(MACHINES), 2)
    history: list[Pull | Change] = [download(first)]
    if (kind := _one(rng, none=4, failure=4, moved=2, deleted=1, revoked=login is not None)) is not None:
        history.append(_failure(rng, ["bytes"], has_mirror=False) if kind == "failure" else Change(kind))
    return Situation(seed=seed, is_file=True, origin=origin, history=(*history, download(second), download(first)))


def _failure(rng: random.Random, steps: list, *, has_mirror: bool) -> Change:
    at = _one(rng, all=1, origin=1, mirror=1) if has_mirror else "all"
    if rng.random() < 0.4:
        return rng.choice([Change("refuses", at), Change("no name", at), Change("fault", at, "any", 500)])
    return Change("fault", at, rng.choice(steps), rng.choice([401, 403, 404, 412, 429, 500, 503]))


def _one(rng: random.Random, **weights: float):
    """One of the names, by its weight. `none` stands for None."""
    (name,) = rng.choices(list(weights), list(weights.values()))
    return None if name == "none" else name

"""Generates histories about parity. `WorldOfParity` has a method for each kind of step."""

import random
from collections.abc import Callable

from tests.search.histories.history import ALL, FORMER, History, Step
from tests.search.histories.parity.catalog import (
    BLUE,
    FREE,
    GROUP,
    NAMES,
    OPEN,
    READERS,
    RED,
    SERVICES,
    TEAM_HOST,
    UNKNOWN_TAG,
)
from tests.search.histories.upstream import DROPS, HANGS, REFUSES, ROBOT
from tests.search.histories.versions import FILE, HOST, MODEL, repository_of

OUTAGES = (REFUSES, REFUSES, "502", "502", "429", "429", DROPS, HANGS)
"""A page is an outage only for kept content. The slow kinds are rarer."""

Plot = Callable[[], list[Step]]


class _Plots:
    """Each plot is a few steps. A history prefers one repository, tag and person, so that its plots meet."""

    def __init__(self, rng: random.Random, nodes: str, *, replaces_nodes: bool) -> None:
        self._rng, self._nodes, self._replaces_nodes = rng, nodes, replaces_nodes
        self._repository = rng.choice((OPEN, FREE, FREE, RED, RED, BLUE, GROUP))
        self._name, self._reader = rng.choice(NAMES), rng.randrange(12)

    def _tag(self, *repositories: str) -> str:
        """Of one of these repositories, or of any."""
        repositories = repositories or (OPEN, FREE, RED, BLUE, GROUP)
        is_usual = self._repository in repositories and self._rng.random() < 0.8
        name = self._name if self._rng.random() < 0.7 else self._rng.choice(NAMES)
        return f"{self._repository if is_usual else self._rng.choice(repositories)}:{name}"

    def _member(self, tag: str) -> str:
        members = [one for one in READERS.get(repository_of(tag), ("alice", "bob")) if one != ROBOT]
        return members[self._reader % len(members)] if self._rng.random() < 0.8 else self._rng.choice(members)

    def _person(self, tag: str) -> str | None:
        """Mostly one who may read it."""
        is_public = repository_of(tag) in (OPEN, FREE, GROUP)
        usual = None if is_public and self._rng.random() < 0.6 else self._member(tag)
        return usual if self._rng.random() < 0.85 else self._rng.choice((None, "eve", FORMER + self._member(tag)))

    def _node(self) -> str:
        return self._rng.choice(self._nodes)

    def _step(self, kind: str, *arguments: object) -> Step:
        """Most steps follow each other at once, so that all that a node remembers is still fresh."""
        return Step(kind, arguments, self._rng.choice((0, 0, 0, 0, 0.05, 0.5, 0.5, 2, 5)))

    def _pull(self, person: str | None, tag: str, node: str | None = None) -> Step:
        return self._step("start_pod", node or self._node(), person, tag)

    def _client(self, person: str | None, tag: str) -> Step:
        one, listener = self._rng.choice, self._rng.choice(("local", "local", "pod"))
        through = one((repository_of(tag), repository_of(tag), OPEN, repository_of(self._tag())))
        return one(
            (
                *[self._pull(person, tag)] * 4,
                *[self._step("start_pod_by_digest", self._node(), person, tag)] * 2,
                *[self._step("read", self._node(), person, tag, through, listener)] * 2,
                self._step("start_pods_at_once", person, tag),
                self._step("resolve", self._node(), person, tag, listener),
            )
        )

    def _around(self, person: str | None, tag: str, *change: str) -> list[Step]:
        """A change between two clients, which is sometimes made in the middle of a pull."""
        before = self._rng.choice((self._pull(person, tag), self._step("start_pods_at_once", person, tag)))
        if self._rng.random() < 0.2:
            seconds = round(self._rng.uniform(0, 0.3), 2)
            return [before, self._step("start_pods_around", self._node(), person, tag, seconds, *change)]
        wait = [Step("idle", (), 32)] if self._rng.random() < 0.1 else []
        later = (self._client(person, tag) for _ in range(self._rng.randint(1, 3)))
        return [before, self._step(change[0], *change[1:]), *wait, *later]

    def _in_outage(self, *clients: Step) -> list[Step]:
        outage = self._step("outage", self._rng.choice(OUTAGES))
        return [Step("idle", (), self._rng.choice((0, 4, 4))), outage, *clients, self._step("outage", None)]

    # Plots

    def pulls(self) -> list[Step]:
        return [self._client(self._person(tag), tag) for tag in (self._tag(), self._tag())]

    def push(self) -> list[Step]:
        tag = self._tag()
        return self._around(self._person(tag), tag, self._rng.choice(("push", "push", "push", "delete", "block")), tag)

    def release(self) -> list[Step]:
        """Many nodes have run an image, and only one hears of each later change."""
        person = self._person(tag := self._tag())
        steps = [self._step("start_pods_at_once", person, tag)]
        for change in self._rng.choice((("push",), ("push", "roll_back"), ("untag",), ("delete",), ("untag", "push"))):
            steps += [Step(change, (tag,), self._rng.choice((0, 4))), self._pull(person, tag)]
        return [*steps, *self._in_outage(*(self._pull(person, tag) for _ in range(2)))]

    def closing(self) -> list[Step]:
        steps = self._around(None, tag := self._tag(FREE), "make_private", FREE)
        return steps + ([self._step("make_public", FREE), self._client(None, tag)] if self._rng.random() < 0.3 else [])

    def revocation(self) -> list[Step]:
        person = self._member(tag := self._tag(RED, BLUE, RED, BLUE, GROUP, OPEN))
        steps = self._around(person, tag, kind := self._rng.choice(("revoke", "revoke", "expire", "lock")), person)
        if kind == "expire":  # The kubelet's retries lock the account.
            steps += [self._pull(person, tag, self._nodes[0]) for _ in range(3)] + [self._client(person, tag)]
        if kind == "revoke" and self._rng.random() < 0.3:
            steps += [self._step("grant", person), self._client(person, tag)]
        return steps

    def deleted_account(self) -> list[Step]:
        red, blue = self._tag(RED), self._tag(BLUE)
        pulls = [self._pull("ann", red), self._pull("ann", blue), Step("expire", ("ann",), 4), self._pull("ann", red)]
        return [*pulls, *self._in_outage(self._client("ann", blue))]

    def rotation(self) -> list[Step]:
        person = self._member(tag := self._tag(RED, BLUE))
        renewal = self._step("renew_password")
        return [*self._around(person, tag, "rotate", person), self._client(FORMER + person, tag), renewal]

    def outdated_mirror(self) -> list[Step]:
        person, behind = self._person(tag := self._tag()), "".join(self._rng.sample(self._nodes, 2))
        pulls = [self._pull(person, tag, node) for node in (*behind, *self._nodes)]
        end = [self._step("update_mirror")] if self._rng.random() < 0.5 else []
        return [self._step("freeze_mirror", behind), self._step("push", tag), *pulls, *end]

    def group(self) -> list[Step]:
        persons = self._rng.sample((None, None, self._member(tag := self._tag(GROUP)), self._member(tag), "eve"), 4)
        return [self._client(person, tag) for person in persons]

    def forgery(self) -> list[Step]:
        host, victim = self._rng.choice((TEAM_HOST, TEAM_HOST, HOST)), self._tag(RED, BLUE)
        forged = [self._step("start_forged", self._node(), host, victim), self._step("steal", ALL, host, victim)]
        forged += [self._step("claim", self._node(), victim)] if host == TEAM_HOST else []
        honest = self._pull(self._member(victim), victim)
        return [honest, *forged] if self._rng.random() < 0.8 else [*forged, honest, forged[1]]

    def local_name(self) -> list[Step]:
        tag, node = self._rng.choice((self._tag(), self._tag(), UNKNOWN_TAG)), self._node()
        person, other = self._person(tag), self._tag(repository_of(tag))
        retag = [self._pull(person, other, node), Step("retag", (node, other, tag), 4)]
        naming = self._rng.choice(([Step("import_image", (node, tag), 4)], retag))
        before = [self._pull(person, tag)] if self._rng.random() < 0.7 else []
        return [*before, *naming, *self._in_outage(self._pull(person, tag), self._pull(person, tag))]

    def leak(self) -> list[Step]:
        victim, node = self._tag(RED, BLUE), self._node()
        upgrade = Step("upgrade_with_leak", (node, victim), 6)
        theft = self._step("steal", ALL, HOST, victim)
        return [self._pull(self._member(victim), victim, node), upgrade, *self._rng.choice(([theft], []))]

    def no_egress(self) -> list[Step]:
        broken, healthy = self._rng.sample(self._nodes, 2)
        pulls = [self._pull(self._person(tag), tag, healthy) for tag in (self._tag(OPEN, RED, BLUE) for _ in range(4))]
        tag = self._tag()
        return [Step("drop_egress", (broken,)), self._pull(self._person(tag), tag, broken), *pulls]

    def outage(self) -> list[Step]:
        person = self._person(tag := self._tag())
        return [self._pull(person, tag), *self._in_outage(self._client(person, tag)), self._client(person, tag)]

    def keeping(self) -> list[Step]:
        person = self._person(tag := self._tag(OPEN, FREE, BLUE))
        changes = [("delete", tag), ("push", tag), *[("make_private", FREE)] * 2 * (repository_of(tag) == FREE)]
        return [Step("list", (ALL, tag, None, 1), 9), *self._around(person, tag, *self._rng.choice(changes))]

    def download(self) -> list[Step]:
        tag, person = self._rng.choice((FILE, MODEL)), self._rng.choice((None, "alice", "bob"))
        closing = self._step("make_private", repository_of(tag))
        change = self._rng.choice((self._step("push", tag), closing, self._step("revoke", person or "eve")))
        first, second = (self._step("download", self._rng.choice((ALL, self._node())), person, tag) for _ in range(2))
        end = self._in_outage(self._step("download", self._node(), person, tag)) if self._rng.random() < 0.5 else []
        start = [closing] if person and self._rng.random() < 0.7 else []
        return [*start, first, change, Step("idle", (), self._rng.choice((0, 6.5, 6.5))), second, *end]

    def slow_pull(self) -> list[Step]:
        tag = self._tag(RED, BLUE)
        return [self._step("start_pod_slowly", self._node(), self._member(tag), tag)]

    def starvation(self) -> list[Step]:
        """Starved nodes leave layers to the registry, which may fail or refuse them just then."""
        person, node = self._person(tag := self._tag()), self._node()
        starving = Step("starve", (self._rng.choice((node, ALL)),))
        change = self._rng.choice((("outage", self._rng.choice(OUTAGES)), ("revoke", person or "eve"), ("delete", tag)))
        pull = self._step("start_pods_around", node, person, tag, round(self._rng.uniform(0, 0.6), 2), *change)
        before = [self._pull(person, tag)] if self._rng.random() < 0.5 else []
        return [*before, starving, self._rng.choice((pull, self._pull(person, tag, node))), self._step("outage", None)]

    def disruption(self) -> list[Step]:
        """A node that is away during a denial can learn it only if the nodes that know it are not replaced."""
        node = self._node()
        if self._replaces_nodes:
            return [self._rng.choice((Step("replace", (node,), 6), self._step("remove_images", ALL)))]
        meanwhile = self._rng.choice((self.revocation, self.closing, list))()
        return [Step(self._rng.choice(("stop", "kill")), (node,), 5), *meanwhile, Step("start", (node,), 6)]

    def many_repositories(self) -> list[Step]:
        count = self._rng.choice((3, 3, 8, 8, len(SERVICES)))
        return [self._step("start_services", self._node(), self._rng.choice(("alice", "cloud")), count)]

    def many_passwords(self) -> list[Step]:
        tag, node = self._tag(RED, BLUE), self._node()
        return [self._pull("ann", tag, node), self._step("start_with_many_passwords", node, "cloud", tag)]

    def drill(self) -> list[Step]:
        """A drill, perhaps for a pod from before peerd, or for one whose node or secret was replaced."""
        person, node = self._member(tag := self._tag()), self._node()
        pull, early = self._pull(person, tag, node), Step("start_pod_past", (node, person, tag))
        before = [[], [], [early], [early, Step("push", (tag,))], [pull, Step("revoke", (person,))]]
        before += [[pull, Step("replace", (node,), 6)]] * self._replaces_nodes
        return [*self._rng.choice(before), Step("drill", self._rng.choice(((), ("--fetch",))))]

    def any(self) -> list[Step]:
        weights: dict[Plot, int] = {
            self.pulls: 6,
            self.push: 8,
            self.release: 6,
            self.closing: 6,
            self.revocation: 10,
            self.deleted_account: 2,
            self.rotation: 4,
            self.outdated_mirror: 3,
            self.group: 4,
            self.forgery: 5,
            self.local_name: 4,
            self.leak: 2,
            self.no_egress: 2,
            self.outage: 5,
            self.keeping: 3,
            self.download: 4,
            self.slow_pull: 1,
            self.starvation: 5,
            self.disruption: 5,
            self.many_repositories: 2,
            self.many_passwords: 1,
            self.drill: 12,
        }
        return self._rng.choices(list(weights), list(weights.values()))[0]()


def about_parity(seed: int, rng: random.Random) -> History:
    """Pods start, while the registry and its users change."""
    nodes = "abcde"[: rng.choice((3, 4, 4, 5))]
    plots = _Plots(rng, nodes[:-1], replaces_nodes=rng.random() < 0.5)
    return History(
        seed,
        rng.choice((401, 401, 404)),
        dict.fromkeys(nodes, "x"),
        rng.choice(("", "", "", "a", nodes)),
        tuple(step for _ in range(rng.randint(2, 4)) for step in plots.any()),
        has_tokens=rng.random() < 0.7,
        asks_few=rng.random() < 0.5,
        tried_in=(rng.choice(OUTAGES),),
        is_about_parity=True,
        is_air_gapped=rng.random() < 0.08,
    )

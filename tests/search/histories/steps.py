"""Generates histories from seeds, and shrinks them. A world or its `Clients` has a method for each kind of step."""

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import accumulate

from tests.search.histories.history import ALL, FORMER, KEEPER, WORKERS, History, Step
from tests.search.histories.machine import CACHE_KIB, EACH_POOL
from tests.search.histories.parity.steps import about_parity
from tests.search.histories.starts import catalog
from tests.search.histories.upstream import (
    AFTER,
    DURING,
    FIREWALL,
    LOGINS_FAIL,
    NO_TOKENS,
    OUTAGES,
    PAGE,
    ROBOT,
    TOKEN,
)
from tests.search.histories.versions import FILE, IMAGES, INDEXES, MODEL, PRIVATE, PUBLIC, TAGS, repository_of

PRIVATE_TAGS = tuple(tag for tag in TAGS if repository_of(tag) == PRIVATE)


class _Choices:
    """Each history prefers one tag, node and user. So its steps meet more often."""

    def __init__(self, rng: random.Random, nodes: str, *, is_about_keeping: bool) -> None:
        self.rng, self.nodes = rng, nodes
        often = (*INDEXES, FILE, MODEL, *IMAGES[:2]) if is_about_keeping else IMAGES[1:] * 2
        self.tag = self._mostly(*TAGS, *often)
        self.user = self._mostly("alice", "bob")
        self.client_node = self._mostly(*nodes, *nodes[2:] * 3)  # The last ones have no credential.
        self.node = self._mostly(KEEPER, KEEPER, KEEPER, *nodes) if is_about_keeping else self.client_node

    def _mostly(self, *values: object) -> Callable[[], object]:
        favourite = self.rng.choice(values)
        return lambda: favourite if self.rng.random() < 0.8 else self.rng.choice(values)

    def some(self) -> object:
        return ALL if self.rng.random() < 0.3 else self.node()

    def where(self) -> str:
        """The nodes whose list changes. Kubelets update it up to a minute apart."""
        return ALL if self.rng.random() < 0.8 else self.rng.choice(self.nodes)

    def client(self) -> Step:
        user = self.user() if self.rng.random() < 0.8 else self.rng.choice((None, "eve", FORMER + self.user()))
        return Step(self.rng.choice(("pull", "read")), (self.client_node(), user, self.tag()), 0.5)

    def entry(self, where: str) -> Step:
        pool, copies = (
            self.rng.choice((None, None, None, "x", "y", "z", EACH_POOL, EACH_POOL)),
            self.rng.choice((None, None, 1, 1, 1, 2)),
        )
        return Step("list", (where, self.tag(), pool, copies), 6)

    def kinds(self) -> list[tuple[int, int, list[Step]]]:
        """A step, or a few that are not far apart, with their weights in histories about consent and about keeping."""
        one, node, tag, user = self.rng.choice, self.node(), self.tag(), self.user()
        away, back = Step(one(("stop", "kill")), (node,)), Step("start", (ALL, one((CACHE_KIB,) * 5 + (4, 20))))
        outage = Step("outage", (one(OUTAGES),), 2)
        fill = Step("fill", (self.some(), one(("below the reserve", "full"))), 3)
        wait = Step("wait", (one(self.nodes), tag))
        public = PUBLIC if repository_of(tag) == PRIVATE else repository_of(tag)
        delete, back_up = Step("delete", (tag,), 4), Step("outage", (None,), 5)
        return [
            (3, 1, [self.client()]),
            (1, 2, [Step("push", (tag,))]),
            (2, 2, [Step("delete", (tag,))]),
            (1, 1, [Step("make_private", (public,), 2), self.client(), Step("make_public", (public,))]),
            (6, 1, [Step("revoke", (one((user, user, user, ROBOT)),), 3), self.client()]),
            (3, 0, [again := self.client(), Step("revoke", (again.arguments[1] or user,), 3), again]),
            (3, 1, [Step("renew_secret", (user, one(("password", TOKEN))), 2), self.client()]),
            (1, 0, [Step("grant", (one((user, ROBOT)),))]),
            (2, 1, [outage, self.client(), Step("outage", (None,))]),
            (1, 1, [Step("pull_past", (self.client_node(), user, tag))]),
            (1, 1, [Step("remove_images", (self.some(),))]),
            (1, 3, [self.entry(self.where()), wait]),
            (0, 2, [Step("list", (one(self.nodes), new := one(TAGS), None, None), 6), Step("wait", (ALL, new))]),
            (0, 2, [Step("list", (ALL, tag, None, None), 4), Step("delete", (tag,)), self.entry(ALL)]),
            (0, 1, [Step("unlist", (self.where(), tag))]),
            (0, 2, [Step("typo", (self.where(),))]),
            (0, 1, [Step("relabel", (node, one("xy")))]),
            (2, 3, [away, back]),
            (0, 2, [replace(away, seconds=9), Step("push", (tag,), 4), Step("delete", (tag,)), back]),
            (1, 1, [Step("replace", (node,))]),
            (1, 2, [Step("cut_off", (node,)), Step("reconnect", (ALL,))]),
            (2, 4, [fill, Step("free", (ALL,))]),
            (2, 1, [Step("damage", (self.some(), "consent", tag))]),
            (2, 0, [outage, Step("damage", (ALL, "consent", tag)), Step("read", (self.client_node(), None, tag), 0.5)]),
            (1, 2, [Step("damage", (node, one(("bytes", "length", "description", "kept")), tag))]),
            (0, 1, [Step("purge", (node, tag))]),
            (1, 1, [Step("suspend")]),
            (1, 3, [Step("try_ready")]),  # Unlike the tries in copies of the world, its outage has consequences.
            (0, 3, [Step("push_and_fail", (tag, one((DURING, AFTER)))), Step("try_ready"), back_up]),
            (0, 2, [Step("push", (tag,), 1.5), Step("look_up", (node, tag), 0.05), outage, Step("try_ready"), back_up]),
            (1, 3, [Step("lose", (tag, one(("manifests", "blobs")))), fill, Step("free", (ALL,))]),
            (1, 3, [Step("renew_password", (), 5)]),
            (0, 2, [delete, Step("renew_password", (), 5)]),
            (1, 2, [Step("outage", (LOGINS_FAIL,), 5), self.client(), back_up]),
            (0, 2, [delete, Step("outage", (LOGINS_FAIL,), 18), back_up]),
            (0, 3, [delete, fill, Step("pin", (tag,), 6), Step("free", (ALL,))]),
            (0, 2, [Step("empty_list", (self.where(),), 4), Step("restore_list", (ALL,), 4)]),
            (1, 3, [Step("read_others", (ALL,))]),
            (1, 1, [Step("pull_with_many_tokens", (node, user, tag))]),
            (1, 0, [Step("revoke", (user,), 3), self.client(), Step("guess_tokens", (node, tag))]),
            (0, 1, self._closing_before_an_outage()),
            (0, 1, self._move_to_another_pool()),
            (0, 2, self._edit_after_deletion()),
            (0, 2, self._releases()),
            (1, 1, self._rescue()),
            (2, 0, self._refusal_of_a_token()),
            (2, 0, self._closing_of_the_file()),
            (2, 0, self._refusal_at_one_listener()),
        ]

    def failing_update(self) -> list[Step]:
        """For small caches, in which the old version must make room first."""
        tag = self.rng.choice((FILE, MODEL, *INDEXES))
        entry = Step("list", (ALL, tag, None, self.rng.choice((None, 1))), 9)
        return [entry, Step("push_and_fail", (tag,)), Step("outage", (None,), 5)]

    def _edit_after_deletion(self) -> list[Step]:
        tag = self.rng.choice(INDEXES)
        edit = self.rng.choice((Step("pin", (tag,), 8), Step("list", (ALL, tag, "y", 1), 9)))
        pressure = Step("fill", (ALL, "below the reserve"), 3)
        return [Step("list", (ALL, tag, "x", 1), 9), Step("delete", (tag,), 5), edit, pressure, Step("free", (ALL,))]

    def _releases(self) -> list[Step]:
        """An entry gets other tags. Another one of its repository may be for a pool without nodes."""
        first, second, third = self.rng.sample(PRIVATE_TAGS, 3)
        entry, edit = Step("list", (ALL, first, None, self.rng.choice((None, 1))), 6), Step("edit", (first, second), 6)
        if self.rng.random() < 0.5:
            return [entry, Step("list", (ALL, third, "z", None)), edit]
        return [entry, Step("delete", (first,)), Step("delete", (second,), 2), edit, Step("edit", (second, third), 6)]

    def _rescue(self) -> list[Step]:
        """An image is listed after its deletion. Only a pod's secret has opened it."""
        tag = self.rng.choice(PRIVATE_TAGS)
        pull = Step("pull", (self.nodes[-1], self.user(), tag), 2)
        return [pull, Step("delete", (tag,), 2), Step("list", (ALL, tag, None, 1), 9)]

    def _move_to_another_pool(self) -> list[Step]:
        tag = self.rng.choice(INDEXES)
        pool = self.rng.choice("xy")
        return [
            Step("list", (ALL, tag, EACH_POOL, 1), 9),
            Step("delete", (tag,), 5),
            Step("list", (ALL, tag, pool, 1), 9),
        ]

    def _closing_before_an_outage(self) -> list[Step]:
        tag = self.rng.choice((FILE, MODEL, MODEL))
        closed = Step("make_private", (repository_of(tag),), 2)
        pull = Step("pull", (self.client_node(), None, tag), 0.5)
        return [
            Step("list", (ALL, tag, None, None), 6),
            closed,
            pull,
            Step("outage", ("502",), 18),
            Step("outage", (None,)),
        ]

    def _refusal_of_a_token(self) -> list[Step]:
        client = self.client_node(), self.user(), MODEL
        gated, revoked = Step("make_private", (repository_of(MODEL),)), Step("revoke", (client[1],), 2)
        return [gated, Step("pull", client, 2), revoked, Step(self.rng.choice(("read", "read", "pull")), client, 3)]

    def _refusal_at_one_listener(self) -> list[Step]:
        """The token for the file is in a header of its own, or next to one that means nothing (`file_headers`)."""
        client = self.client_node(), self.user(), FILE
        accepted, refused = (Step(kind, client, 3) for kind in self.rng.choices(("pull", "read_in_pod"), k=2))
        closed, revoked = Step("make_private", (repository_of(FILE),)), Step("revoke", (client[1],), 3)
        return [closed, accepted, revoked, refused]

    def _closing_of_the_file(self) -> list[Step]:
        node = self.client_node()
        pull, closed = Step("pull", (node, None, FILE), 2), Step("make_private", (repository_of(FILE),))
        others = Step("pull", (ALL, None, FILE), 2)
        return [others, closed, Step("fill", (node, "full")), pull, Step("kill", (node,))]


def generated(seed: int) -> History:
    """The history of a seed."""
    rng = random.Random(seed)
    if seed % 3 == 0:
        return about_parity(seed, rng)
    if seed % 4 == 0:
        return _about_starts(seed, rng)
    history = _ordinary(seed, rng) if rng.random() < 0.25 else _eventful(seed, rng)
    if rng.random() < 0.4:
        history = replace(history, steps=tuple(_with_pods(history, rng)))
    return replace(history, has_provider=rng.random() < 0.25)


def _with_pods(history: History, rng: random.Random) -> Iterator[Step]:
    """After a client or a new entry, and in an outage, a pod asks for the same at the listener for pods."""
    tag = user = None
    for step in history.steps:
        yield step
        if step.kind in ("pull", "read"):
            _, user, tag = step.arguments
        elif step.kind == "list":
            tag = step.arguments[1]
        if tag and step.kind in ("pull", "read", "list", "outage"):
            person = rng.choice((user, user, None, "eve"))
            yield Step("read_in_pod", (rng.choice(list(history.pools)), person, tag), 0.5)


def _ordinary(seed: int, rng: random.Random) -> History:
    """Keepers stay in the pool x. Pods run in the pool y, whose nodes are replaced again and again."""
    one = rng.choice
    keepers, workers = one((("a", "bcd"), ("a", "bcd"), ("ab", "cde")))
    tag, user = one((*TAGS, *PRIVATE_TAGS[:2], MODEL, MODEL, MODEL)), one(("alice", "bob"))

    def pull(where: str) -> Step:
        return Step("pull", (where, user if rng.random() < 0.85 else one((None, "alice", "bob", "eve")), tag), 6)

    def kinds(worker: str) -> list[tuple[int, list[Step]]]:
        replaced = Step("replace", (one((worker, worker, WORKERS)),), one((1, 6, 6)))
        return [
            (4, [replaced]),
            (2, [pull(worker), replaced]),
            (1, [pull(WORKERS)]),
            (3, [Step("renew_password", (), 5), Step("replace", (worker,), 6)]),
            (2, [Step("edit_config", (), 6) if tag == MODEL and rng.random() < 0.5 else Step("push", (tag,), 6)]),
            (2, [Step("revoke", (user,), 2), pull(worker), replaced]),
            (1, [Step("grant", (user,)), pull(worker)]),
            (1, [Step("outage", (one(OUTAGES),), 2), replaced, pull(worker), Step("outage", (None,), 5)]),
            (1, [Step("delete", (tag,), 5)]),
            (1, [Step("kill", (one(keepers),), one((0, 2))), Step("start", (ALL,), 6)]),
            (1, [Step("relabel", (worker, "x"), 9), Step("relabel", ("a", "y"), 9), Step("replace", ("a",), 6)]),
        ]

    steps = [Step("list", (ALL, tag, "x", one((None, None, 1))), 6), pull(one((WORKERS, WORKERS, workers[0])))]
    if rng.random() < 0.4:
        steps.reverse()
    if tag == MODEL and rng.random() < 0.9:
        steps.insert(0, Step("make_private", (repository_of(tag),)))
    for _ in range(rng.randint(2, 4)):
        weights, some = zip(*kinds(one(workers)), strict=True)
        steps += rng.choices(some, weights)[0]
    return History(
        seed,
        one((401, 401, 404)),
        dict.fromkeys(keepers, "x") | dict.fromkeys(workers, "y"),
        one((keepers + workers, keepers)),
        tuple(steps),
        has_tokens=rng.random() < 0.3,
        asks_few=True,
        tried_in=(one(OUTAGES),),
        has_false_matches=rng.random() < 0.5,
    )


def _eventful(seed: int, rng: random.Random) -> History:
    """Anything can happen to any node."""
    nodes, is_about_keeping = "abcd"[: rng.choice((3, 3, 4))], rng.random() < 0.6
    choices = _Choices(rng, nodes, is_about_keeping=is_about_keeping)
    chances = [
        (0.5 if is_about_keeping else 1.0, 0.0, choices.client()),
        (0.95 if is_about_keeping else 0.4, 0.1, choices.entry(ALL)),
        (0.6 if is_about_keeping else 0.0, rng.uniform(0, 0.1) if rng.random() < 0.3 else rng.uniform(0, 3), Step("delete", (choices.tag(),))),
    ]  # fmt: skip
    placed = [(place, step) for chance, place, step in chances if rng.random() < chance]
    if (tag := choices.tag()) in (FILE, MODEL) and not is_about_keeping and rng.random() < 0.7:
        placed.append((-1.0, Step("make_private", (repository_of(tag),))))
    for place in range(1, rng.randint(3, 8)):
        kinds = choices.kinds()
        [(*_, steps)] = rng.choices(kinds, [kind[is_about_keeping] for kind in kinds])
        placed += zip(accumulate((rng.uniform(0, 1.5) for _ in steps), initial=place), steps, strict=False)
    timed = [
        step if step.seconds and rng.random() < 0.8 else replace(step, seconds=rng.choice((0, 0.05, 0.5, 2, 2, 5)))
        for _, step in sorted(placed, key=lambda one: one[0])
    ]
    pools = {name: rng.choice("xy") for name in nodes}
    with_credential = rng.choice(("a", "ab", nodes) if is_about_keeping else ("", "a", "ab"))
    has_two_platforms = rng.random() < 0.4
    has_small_tables = rng.random() < 0.4
    steps = [step for step in timed if not (has_two_platforms and step.kind == "relabel")]
    refusal = rng.choice((401, 404))
    has_tokens = rng.random() < 0.3
    has_small_caches = is_about_keeping and rng.random() < 0.1
    if has_small_caches and rng.random() < 0.5:
        steps = choices.failing_update() + steps
    return History(
        seed,
        refusal,
        pools,
        with_credential,
        tuple(steps),
        has_two_platforms=has_two_platforms,
        has_small_tables=has_small_tables,
        has_tokens=has_tokens,
        has_small_caches=has_small_caches,
        asks_few=rng.random() < 0.3,
        tried_in=(rng.choice(OUTAGES),),
        has_false_matches=rng.random() < 0.3,
    )


class _Pods:
    """Steps about starts. Each history prefers a few images, so that pods meet their images and bases again."""

    def __init__(self, rng: random.Random, nodes: str) -> None:
        self._rng, self._nodes = rng, nodes
        repositories = rng.sample((catalog.OPEN, catalog.FREE, catalog.RED, *catalog.READERS), 2)
        self._tags = rng.sample([tag for tag in catalog.HONEST if repository_of(tag) in repositories], 3)
        self._forged = rng.choice(list(catalog.FORGED))
        self._started: list[Step] = []

    def _reader(self, tag: str) -> str | None:
        readers = catalog.READERS.get(repository_of(tag), (None,))
        return self._rng.choice([one for one in readers if one not in (ROBOT, catalog.UNUSED_SECRET)])

    def _start(self, node: str, tag: str) -> Step:
        kind = "start_pod_past" if self._rng.random() < 0.15 else "start_pod"
        self._started.append(step := Step(kind, (node, self._reader(tag), tag), self._rng.choice((0, 1, 4, 4))))
        return step

    def _start_again(self, node: str) -> Step:
        _, person, tag = self._rng.choice(self._started).arguments
        if self._rng.random() < 0.2:
            person = self._rng.choice((None, "eve", "bob", catalog.UNUSED_SECRET, self._reader(tag)))
        self._started.append(step := Step("start_pod", (node, person, tag), 4))
        return step

    def _forgery(self, node: str) -> list[Step]:
        """The node has the victim's image and the public base, so that containerd skips all foreign parts."""
        victim, forged = catalog.victim_of(self._forged), self._forged
        steps = [self._start(node, tag) for tag in (f"{catalog.OPEN}:1", victim, forged)]
        later = (
            [],
            [Step("remove_image", (node, victim), 2)],
            [Step("list", (ALL, forged, None, 1), 9)],
            [Step("list", (ALL, forged, None, 1), 5), Step("delete", (forged,), 9)],
            [Step("delete", (forged,), 2), Step("list", (ALL, forged, None, 1), 9)],
        )
        return [*steps, *self._rng.choice(later), self._theft()]

    def _theft(self) -> Step:
        kind = self._rng.choice(("steal", "steal", "steal_in_pod"))
        return Step(kind, (self._rng.choice(self._nodes), self._reader(self._forged), self._forged))

    def _one_of(self, kinds: list[tuple[int, Callable[[], list[Step]]]]) -> list[Step]:
        weights, makers = zip(*kinds, strict=True)
        return self._rng.choices(makers, weights)[0]()

    def before_an_outage(self) -> list[Step]:
        node, tag = self._rng.choice(self._nodes), self._rng.choice(self._tags)
        kinds = [
            (4, lambda: [self._start(node, tag)]),
            (4, lambda: [self._start(node, one) for one in self._rng.sample(self._tags, 2)]),
            (2, lambda: [self._start(one, tag) for one in self._nodes]),
            (3, lambda: self._forgery(node)),
            (1, lambda: [self._start(node, tag), Step("list", (ALL, tag, None, 1), 9)]),
            (2, lambda: self._keep_what_runs(node, tag)),
        ]
        return self._one_of(kinds)

    def _keep_what_runs(self, node: str, tag: str) -> list[Step]:
        pulled = replace(self._start(node, tag), seconds=4)
        return [pulled, Step("list", (ALL, tag, None, 2)), Step("expect_kept", (tag,)), Step("replace", (node,), 9)]

    def at_any_time(self) -> list[Step]:
        node = self._rng.choice(self._nodes)
        used, _, tag = self._rng.choice(self._started).arguments
        kinds = [
            (4, lambda: [self._start_again(node)]),
            (4, lambda: [self._start_again(node), Step("replace", (used,), 6)]),
            (1, lambda: [Step("start_pod", (node, self._reader(new := self._rng.choice(self._tags)), new), 4)]),
            (1, lambda: [self._start_again(node), Step("idle", (), 250), self._start_again(node)]),
            (1, lambda: [Step("restart", (used,), 6)]),
            (1, lambda: [Step("remove_image", (used, tag), 2)]),
            (1, lambda: [self._theft()]),
        ]
        return self._one_of(kinds)


def _about_starts(seed: int, rng: random.Random) -> History:
    """Pods start on some nodes, and then move while the registry is down. Hardly anything is kept."""
    nodes = "abcde"[: rng.choice((3, 4, 5))]
    has_tokens, has_provider = rng.random() < 0.5, rng.random() < 0.4
    plugin_seconds = rng.choice((0, 1, 5)) if has_provider else 0
    # A page is an outage only for kept content.
    outage = rng.choice([one for one in OUTAGES if one != PAGE] + [FIREWALL] + ([NO_TOKENS] if has_tokens else []))
    pods = _Pods(rng, nodes[:-1])
    steps = [step for _ in range(rng.randint(1, 3)) for step in pods.before_an_outage()]
    if rng.random() < 0.3:
        steps += pods.at_any_time()
    steps += [Step("idle", (), 4 + 2 * plugin_seconds), Step("outage", (outage,), 2)]
    steps += [step for _ in range(rng.randint(0, 3)) for step in pods.at_any_time()]
    return History(
        seed,
        rng.choice((401, 404)),
        dict.fromkeys(nodes, "x"),
        nodes if has_provider else rng.choice(("", "", "a", nodes)),
        tuple(steps),
        has_tokens=has_tokens,
        asks_few=rng.random() < 0.7,
        tried_in=(outage,),
        has_provider=has_provider,
        plugin_seconds=plugin_seconds,
        is_about_starts=True,
        discards_layers=rng.random() < 0.5,
    )


def seeds_with(words: set[str], seeds: Iterable[int]) -> Iterator[int]:
    """The seeds whose histories have all of these `History.words`."""
    return (seed for seed in seeds if words <= generated(seed).words)


def shrunk(history: History, fails: Callable[[History], bool]) -> History:
    """A history that still fails, but not if another step is left out."""

    def shorter() -> Iterator[History]:
        steps = history.steps
        for place in reversed(range(len(steps))):
            yield replace(history, steps=steps[:place] + steps[place + 1 :])
        for place in range(1, len(steps)):
            if steps[place].seconds:
                longer = replace(steps[place - 1], seconds=steps[place - 1].seconds + steps[place].seconds)
                yield replace(history, steps=(*steps[: place - 1], longer, *steps[place + 1 :]))

    while (smaller := next(filter(fails, shorter()), None)) is not None:
        history = smaller
    return history

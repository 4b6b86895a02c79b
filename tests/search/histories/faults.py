"""Known faults. Putting one into the product shows whether the histories would find it."""

import importlib.machinery
from dataclasses import dataclass


@dataclass(frozen=True)
class Fault:
    """It breaks a `rule`. Each change is a file of the product, a text in it, and its replacement.

    To save time, it is looked for only in generated histories that have all of `needs` among their `History.words`.
    """

    rule: int
    needs: set[str]
    changes: tuple[tuple[str, str, str], ...]


def _fault(rule: int, needs: set[str], *changes: tuple[str, str, str]) -> Fault:
    return Fault(rule, needs, changes)


_NO_SECOND_LOOK = "access/checks/fallbacks.py", "or self._is_denied_since(request, client, known)", ""
"""Before a fallback is served, the node looks for denials once more. That would hide a fault of its first decision."""

FAULTS = {
    "bytes-alone-replace-a-version": _fault(
        4,
        {"push_and_fail after"},
        ("keep/sync.py", "await content.replaces(new, upstream_state)", "False"),
    ),
    "pause-hides-silence": _fault(
        4,
        {"list open/app:1", "outage 429", "tried in: hangs"},
        (
            "access/outages.py",
            "if found.needs_outage and not failure.is_outage:\n",
            "if found.needs_outage and not failure.is_outage:\n            raise anew(failure.error) from None\n",
        ),
    ),
    "refusal-outlasts-its-cause": _fault(
        4,
        {"list files/data:1", "make_public files/data", "pull None"},
        ("access/rules/facts.py", ">= max(UNDATED, self.date(principal, ALLOWING))", ">= UNDATED"),
    ),
    "pinned-tag-is-not-prompt": _fault(
        4,
        {"pin open/app:1", "tried in: hangs"},
        ("keep/repositories.py", "await self._versions.was_named(goal)", "False"),
    ),
    "holding-has-no-records": _fault(
        4,
        {"list files/data:1"},
        ("access/records/local.py", "{*images, *self._kept.scopes()}, set(map(content_id, keys))", "set(), set()"),
    ),
    "ready-ignores-pods": _fault(
        4, {"list files/data:1"}, ("access/background/readiness.py", "if self.copy.is_for_pods and", "if False and")
    ),
    "containerd-is-sent-to-a-silent-registry": _fault(
        4,
        {"list open/app:1", "tried in: hangs"},
        ("access/checks/tags.py", "is_last_resort or is_kept or", "is_last_resort or"),
    ),
    "page-is-a-new-version": _fault(
        3, {"list files/data:1", "outage page"}, ("content/login_pages.py", "may_be_html=not files", "may_be_html=True")
    ),
    "pod-is-a-local-client": _fault(
        1, {"read_in_pod"}, ("assembly.py", "node, access=access_control.pod_access,", "node,")
    ),
    "refusal-covers-only-its-headers": _fault(
        2,
        {"revoke", "read_in_pod", "files/data:1"},
        ("access/checks/content_access.py", "await self._check_plain(location.plain, ", "dict("),
    ),
    "cached-counts-as-open": _fault(
        1,
        {"damage all", "damage consent", "read None", "outage before damage"},
        (
            "access/rules/decision.py",
            "elif known.is_public and is_anonymous and after < UNDATED:",
            "elif is_anonymous:",
        ),
        ("access/rules/decision.py", "if is_denied(known, client):", "if False:"),  # A denial would hide the fault.
        _NO_SECOND_LOOK,
    ),
    "refused-tag-is-ignored": _fault(
        2,
        {"revoke", "pull", "team/app:1"},
        ("access/checks/refusals.py", "outcome if outcome is Outcome.DENIED else None", "None"),
    ),
    "refusal-covers-one-digest": _fault(
        2, {"revoke", "org/model"}, ("access/rules/decision.py", "error.status in (401, 403, 404)", "False")
    ),
    "kept-content-yields-to-the-disk": _fault(
        3,
        {"list before delete", "delete before fill", "fill all"},
        ("keep/rules.py", "if is_short and is_at_upstream:", "if is_short:"),
        ("keep/retention.py", " and not kept_copy.is_deleted", ""),
    ),
    "gossip-is-enough-to-give-up": _fault(
        3,
        {"list before delete", "list each", "list y"},
        ("keep/rules.py", "return has_successor and (is_spare or ", "return is_spare or (has_successor and "),
        ("keep/keep_list/kept_list.py", "len(self.keepers(goal, version)", "len(self.keepers(goal)"),
    ),
    "typo-voids-the-list": _fault(
        3,
        {"list before delete", "delete before typo", "typo all"},
        ("keep/keep_list/entries.py", "return tuple(entries),", "return () if faults else tuple(entries),"),
    ),
    "kept-bytes-are-not-hashed": _fault(
        4,
        {"list", "bytes"},
        ("keep/sync.py", "await self._kept_copies.hash(goal.id)", "pass"),
        ("keep/kept_copies.py", "await self.hash(goal_id)", "pass"),
    ),
    "wait-trusts-an-old-list": _fault(4, {"wait all"}, ("keep/status.py", "self._kept.is_outdated(identity)", "False")),
    "access-belongs-to-a-password": _fault(
        3,
        {"list team/app:1", "delete team/app:1", "list before delete", "delete before renew_password"},
        ("access/rules/decision.py", "return self.is_node and not self.is_for_other_hosts", "return False"),
    ),
    "passing-401-is-for-ever": _fault(
        3,
        {"list before delete", "delete before outage", "list team/app:1", "delete team/app:1", "outage 401"},
        ("access/records/cluster.py", "if client.is_node and not is_hidden:", "if False:"),
    ),
    "newest-name-wins": _fault(
        4,
        {"list", "push_and_fail"},
        ("resolver/manifests.py", "(is_newer and await is_here(newest))", "is_newer"),
        ("access/checks/tags.py", "and not await self._is_here(tag, seen)", "and False"),
    ),
    "old-version-does-not-return": _fault(
        3,
        {"list", "small caches", "push_and_fail"},
        ("keep/sync.py", " and await content.is_at_upstream() else", " else"),
        ("keep/kept_copies.py", "for one, kept_copy in replaced.items():", "for one, kept_copy in ():"),
    ),
    "first-manifest-stands-for-all": _fault(
        3, {"list", "lose", "open/app:all"}, ("keep/registry_check.py", "for part in parts:", "for part in ():")
    ),
    "any-platform-is-a-copy": _fault(
        3,
        {"two platforms", "each", "delete"},
        ("keep/keeper_versions.py", "keepers(goal, kept_copy.content)", "keepers(goal, kept_copy.version)"),
        ("keep/keeper_versions.py", "report.content == kept_copy.content", "report.version == kept_copy.version"),
    ),
    "kept-names-are-trimmed": _fault(
        4,
        {"small tables", "list before outage", "outage before read_others"},
        ("keep/build.py", "kept_copies.follow_names(core.resolver.set_kept)", "pass"),
    ),
    "edit-is-a-removal": _fault(
        3, {"list", "delete", "pin"}, ("keep/keep_list/kept_list.py", " if not self._successors(one)}", "}")
    ),
    "empty-file-is-a-list": _fault(
        3, {"list", "delete", "empty_list"}, ("keep/keep_list/watch.py", "if not text.strip() and", "if False and")
    ),
    "refusal-covers-one-url": _fault(
        2,
        {"org/model", "revoke", "read"},
        ("access/records/principals.py", "in_parent = None if parent is None", "in_parent = None if True"),
    ),
    "closing-needs-a-record": _fault(
        2,
        {"files/data", "full", "kill"},
        ("access/records/fact_files.py", "in facts if not one[1].is_grant", "in ()"),
        ("peer_rpc/access_facts.py", "[member.name for member in self._knowing(scope, principal)]", "[]"),
    ),
    "manifest-needs-the-disk": _fault(
        4,
        {"list org/model:main", "full", "fill c"},
        ("resolver/documents.py", "self.cache.create_or_scratch(", "self.cache.create("),
    ),
    "closed-model-is-ready": _fault(
        4,
        {"list", "org/model", "502", "pull"},
        (
            "access/background/dry_run.py",
            "Facts((*self.facts.local.report(question).facts, *known.facts))",
            "Facts(one for one in self.facts.local.report(question).facts if one.is_grant)",
        ),
        _NO_SECOND_LOOK,
    ),
    "only-keepers-name-a-tag": _fault(
        5,
        {"pull before delete", "delete before list", "pull open/app:1", "list open/app:1"},
        ("keep/rules.py", "default=seen", "default=None"),
    ),
    "nobody-asks-the-keepers": _fault(
        4,
        {"workers", "renew_password", "team/app:1"},
        ("swarm/client/peers.py", "[:lacking]", "[:0]"),
        ("access/records/cluster.py", "groups = self.replication.keepers(scope),", "groups = (),"),
        ("access/records/cluster.py", "for scope, facts, principal in asked:", "for scope, facts, principal in ():"),
    ),
    "token-of-one-pull-is-a-reader": _fault(
        4,
        {"tokens", "pull team/app:2", "delete team/app:2", "list team/app:2"},
        ("access/background/dry_run.py", "in (TOKEN_USER, PROVIDER_USER)", "== PROVIDER_USER"),
    ),
    "grant-stays-where-the-pod-ran": _fault(
        7,
        {"replace workers", "pull before replace", "make_private org/model"},
        ("access/records/replication.py", "if as_keeper or known.verdicts(", "if known.verdicts("),
    ),
    "grant-covers-one-commit": _fault(
        7,
        {"workers", "edit_config", "org/model"},
        ("access/rules/decision.py", "if facts.is_member(principal) and", "if False and"),
    ),
    "refusal-stays-where-the-pod-ran": _fault(
        7, {"workers", "revoke", "org/model"}, ("access/rules/facts.py", "return is_denial and (", "return False and (")
    ),
    "false-matches-hide-the-keepers": _fault(
        4, {"false matches", "few asked", "workers"}, ("swarm/client/peers.py", "if member in having]", "if False]")
    ),
    "manifest-proves-its-layers": _fault(
        1,
        {"starts", "steal"},
        ("access/records/local.py", " if digest in image.from_repository", ""),
        ("access/records/local.py", " or any(map(_may_be_download, chain.from_iterable(others)))", ""),
    ),
    "label-proves-a-download": _fault(
        1,
        {"starts", "steal"},
        ("containerd/store/inventory.py", "sources[one] == {source}", "source in sources[one]"),
        ("access/records/local.py", " or any(map(_may_be_download, chain.from_iterable(others)))", ""),
    ),
    "skipped-layer-is-not-confirmed": _fault(
        9,
        {"starts", "discarded layers"},
        ("access/background/skipped_layers.py", "and len(self._asking) < PARTS_MAX", "and False"),
    ),
    "only-a-few-witnesses-count": _fault(
        9,
        {"starts", "few asked"},
        ("access/records/cluster.py", "for scope, facts, principal in asked:", "for scope, facts, principal in ():"),
    ),
    "grant-leaves-with-its-witness": _fault(
        9,
        {"starts", "outage before replace"},
        ("access/records/cluster.py", "self._store.add(request.scope, facts)", "pass"),
    ),
    "late-plugin-does-not-count": _fault(
        9,
        {"starts", "provider"},
        ("access/background/node_login.py", "if image.authorization is not None and", "if False and"),
    ),
    "token-server-is-not-probed": _fault(
        9,
        {"starts", "tried in: has no token server"},
        ("upstream/source.py", "if not is_registry or (", "if True or ("),
        ("access/outages.py", "self.is_outage = is_outage", "self.is_outage = False"),
    ),
    "firewall-denies-a-tag": _fault(
        9,
        {"starts", "tried in: 403"},
        (
            "access/rules/decision.py",
            "UpstreamUnavailable | UpstreamBlocked | SourceLied",
            "UpstreamUnavailable | SourceLied",
        ),
    ),
    "each-pod-waits-for-a-silent-registry": _fault(
        9, {"starts", "tried in: drops packets"}, ("access/checks/tags.py", " or is_in_vain)", ")")
    ),
    "containerd-never-tries-again": _fault(
        9,
        {"starts", "tried in: drops packets"},
        ("access/outages.py", "CONTAINERD_RETRY_SECONDS = 180.0", "CONTAINERD_RETRY_SECONDS = math.inf"),
    ),
    "each-layer-adds-to-a-rate-limit": _fault(
        9, {"starts", "tried in: 429"}, ("access/outages.py", "\nPULL_SECONDS = 30.0", "\nPULL_SECONDS = -1.0")
    ),
    "keeper-needs-a-credential": _fault(
        9, {"starts", "expect_kept"}, ("keep/kinds/image.py", "if not is_locked_out or", "if True or")
    ),
    "any-node-credential-stops-following": _fault(
        9, {"starts", "expect_kept"}, ("access/background/node_login.py", " and not is_for_others", "")
    ),
    "only-a-credential-judges-a-page": _fault(
        4, {"list team/app:1", "tried in: page"}, ("keep/kinds/image.py", "return denies_anonymous or ", "return ")
    ),
    "tag-is-remembered": _fault(
        10,
        {"parity", "push"},
        ("resolver/manifests.py", "Reuse(self.tag_seconds)", "Reuse(30.0)"),
        ("resolver/manifests.py", "asks_alone=not self.tag_seconds", "asks_alone=False"),
    ),
    "pull-by-digest-asks-nobody": _fault(
        10,
        {"parity", "start_pod_by_digest", "revoke"},
        (
            "access/checks/authorizer.py",
            "if request.begins_pull or request.digest_version is None",
            "if request.digest_version is None",
        ),
    ),
    "verdict-lasts-five-minutes": _fault(
        10,
        {"parity", "read", "revoke"},
        ("access/build.py", "self._ttl_seconds = settings.verdict_seconds", "self._ttl_seconds = 300.0"),
    ),
    "rejected-password-has-other-repositories": _fault(
        11,
        {"parity", "expire ann"},
        ("access/checks/refusals.py", "if was_accepted and client.login and", "if False and"),
    ),
    "own-answer-wins": _fault(
        11,
        {"parity", "roll_back"},
        ("resolver/tag_answers.py", "if newest is not own:", "if (newest := own or newest) is not own:"),
    ),
    "deleted-tag-returns": _fault(
        11, {"parity", "untag"}, ("access/checks/tags.py", "await self._manifests.note_deleted(tag, at)", "pass")
    ),
    "denial-closes-a-kept-image": _fault(
        3, {"parity", "list", "make_private"}, ("keep/repositories.py", "any(kept.is_public and", "any(False and")
    ),
    "host-is-believed-about-any-digest": _fault(
        10,
        {"parity", "start_forged blue.test"},
        ("access/records/local.py", "return asked in sources or not public.isdisjoint(sources)", "return True"),
    ),
    "anonymous-client-is-a-member": _fault(
        11,
        {"parity", "read group/app"},
        ("access/rules/decision.py", "if facts.is_member(principal) and", "if True and"),
        ("access/rules/decision.py", "if is_denied(known, client):", "if False:"),  # A 404 would hide the fault.
        _NO_SECOND_LOOK,
    ),
    "public-is-for-ever": _fault(
        11,
        {"parity", "make_private"},
        (
            "access/rules/facts.py",
            "return self.date(principal, DENYING) >=",
            "return principal != PUBLIC and self.date(principal, DENYING) >=",
        ),
    ),
    "denial-stays-on-its-node": _fault(
        11,
        {"parity", "revoke"},
        ("peer_rpc/access_facts.py", "[member.name for member in self._knowing(scope, principal)]", "[]"),
    ),
    "missed-denial-is-not-repeated": _fault(
        11,
        {"parity", "stop before revoke"},
        ("access/records/replication.py", "if names := self._peers.knowing(scope, principal):", "if names := ():"),
    ),
    "import-is-shared": _fault(
        11,
        {"parity", "import_image"},
        (
            "resolver/manifests.py",
            "self.origins: Origins = _AnyOrigin()",
            "self.origins, self.shares_imports = _AnyOrigin(), True",
        ),
        ("access/build.py", "shares_imports=settings.air_gapped", "shares_imports=True"),
    ),
    "name-in-containerd-wins": _fault(11, {"parity", "retag"}, ("resolver/manifests.py", "[] if was_named else ", "")),
}

FOUND_BY = {
    "bytes-alone-replace-a-version": "outage-begins-just-after-a-download",
    "pause-hides-silence": "registry-hangs-in-the-pause-after-a-429",
    "refused-tag-is-ignored": "only-the-tag-is-refused",
    "refusal-outlasts-its-cause": "file-is-public-again",
    "pinned-tag-is-not-prompt": "scanner-sees-that-a-pinned-tag-has-moved",
    "holding-has-no-records": "public-content-in-each-outage",
    "ready-ignores-pods": "public-content-in-each-outage",
    "containerd-is-sent-to-a-silent-registry": "public-content-in-each-outage",
    "page-is-a-new-version": "file-server-sends-a-page",
    "pod-is-a-local-client": "pod-asks-for-what-the-node-may-read",
    "refusal-covers-only-its-headers": "tokens-for-a-file-are-revoked",
    "access-belongs-to-a-password": "password-is-renewed",
    "passing-401-is-for-ever": "logins-fail-after-a-deletion",
    "newest-name-wins": "tag-moves-before-an-outage",
    "old-version-does-not-return": "only-one-version-fits",
    "first-manifest-stands-for-all": "cleanup-leaves-the-index",
    "any-platform-is-a-copy": "copy-moves-to-another-platform",
    "kept-names-are-trimmed": "other-names-fill-the-tables",
    "edit-is-a-removal": "entry-gets-its-digest",
    "empty-file-is-a-list": "list-is-empty-for-a-moment",
    "typo-voids-the-list": "nodes-restart-with-a-typo-in-the-list",
    "refusal-covers-one-url": "token-is-refused-at-another-endpoint",
    "closing-needs-a-record": "file-is-closed-on-a-full-disk",
    "manifest-needs-the-disk": "pod-starts-on-a-full-disk",
    "closed-model-is-ready": "model-is-closed-before-an-outage",
    "only-keepers-name-a-tag": "image-is-listed-after-its-deletion",
    "nobody-asks-the-keepers": "workers-know-only-the-old-password",
    "token-of-one-pull-is-a-reader": "only-a-token-has-opened-it",
    "grant-stays-where-the-pod-ran": "node-of-a-token-is-replaced",
    "grant-covers-one-commit": "gated-model-gets-a-new-commit",
    "refusal-stays-where-the-pod-ran": "node-of-a-refusal-is-replaced",
    "false-matches-hide-the-keepers": "filters-match-a-kept-model",
    "manifest-proves-its-layers": "private-images-are-forged",
    "label-proves-a-download": "private-images-are-forged",
    "skipped-layer-is-not-confirmed": "two-repositories-share-a-discarded-base",
    "only-a-few-witnesses-count": "one-of-many-nodes-has-seen-the-secret",
    "grant-leaves-with-its-witness": "node-of-a-secret-is-replaced-in-the-outage",
    "late-plugin-does-not-count": "plugin-ends-after-the-pull",
    "token-server-is-not-probed": "only-the-token-server-is-down",
    "firewall-denies-a-tag": "firewall-blocks-the-nodes",
    "each-pod-waits-for-a-silent-registry": "pods-queue-at-a-silent-registry",
    "containerd-never-tries-again": "pods-queue-at-a-silent-registry",
    "each-layer-adds-to-a-rate-limit": "pods-start-during-a-rate-limit",
    "keeper-needs-a-credential": "private-image-is-kept-without-a-node-credential",
    "any-node-credential-stops-following": "node-credential-is-for-other-repositories",
    "only-a-credential-judges-a-page": "keeper-without-a-credential-gets-a-page",
    "tag-is-remembered": "tag-of-an-open-registry-moves",
    "pull-by-digest-asks-nobody": "secret-is-revoked-before-a-pull-by-digest",
    "verdict-lasts-five-minutes": "layer-is-read-after-its-verdict-has-expired",
    "rejected-password-has-other-repositories": "deleted-account-has-another-repository",
    "own-answer-wins": "one-node-has-seen-the-new-release",
    "deleted-tag-returns": "one-node-has-seen-that-the-tag-is-gone",
    "denial-closes-a-kept-image": "vendor-closes-a-kept-repository",
    "host-is-believed-about-any-digest": "listed-registry-claims-a-private-layer",
    "anonymous-client-is-a-member": "anonymous-clients-see-another-image",
    "public-is-for-ever": "once-public-layer-is-requested-in-an-outage",
    "denial-stays-on-its-node": "another-node-has-seen-the-denial",
    "missed-denial-is-not-repeated": "node-is-away-during-a-denial",
    "import-is-shared": "debug-build-is-imported",
    "name-in-containerd-wins": "image-gets-another-tag-in-containerd",
    "cached-counts-as-open": "facts-are-lost-in-an-outage",
    "refusal-covers-one-digest": "one-of-two-images-is-refused",
}
"""For some faults, the example that shows them."""


def put_back(all_changes: tuple[tuple[str, str, str], ...]) -> None:
    """Change the product's modules as they are imported."""
    loader = importlib.machinery.SourceFileLoader
    get_code = loader.get_code

    def changed_code(self, name: str):
        if not (changes := [one for one in all_changes if self.path.endswith(f"/app/{one[0]}")]):
            return get_code(self, name)
        source = self.get_source(name)
        for path, text, replacement in changes:
            assert source.count(text) == 1, f"{path} no longer has {text!r} once"
            source = source.replace(text, replacement)
        return compile(source, self.path, "exec")

    loader.get_code = changed_code

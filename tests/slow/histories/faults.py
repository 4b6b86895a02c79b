"""Faults that earlier releases had. Putting one back shows whether the generated histories would find it."""

import importlib.machinery
from dataclasses import dataclass


@dataclass(frozen=True)
class Fault:
    """It breaks a `rule`. Each change is a file of the product, a text in it, and its replacement."""

    rule: int
    changes: tuple[tuple[str, str, str], ...]


def _fault(rule: int, *changes: tuple[str, str, str]) -> Fault:
    return Fault(rule, changes)


FAULTS = {
    "cached-counts-as-open": _fault(
        1, ("consent/rule.py", "(self.is_in_scope or is_marked)", "(self.is_in_scope or is_marked or self.is_from_host)")
    ),
    "refused-tag-is-ignored": _fault(
        2, ("consent/access.py", "await self.gate.refuse(subject, identity)", "pass")
    ),
    "refusal-covers-one-digest": _fault(
        2,
        ("consent/rule.py", "answer.status in (401, 403, 404)", "False"),
        ("consent/access.py", "resolve(watched,", "resolve(tag,"),
    ),
    "kept-content-yields-to-the-disk": _fault(
        3,
        ("keeping/rules.py", "if is_short and is_at_upstream:", "if is_short:"),
        ("keeping/releases.py", " and not held.is_deleted", ""),
    ),
    "gossip-is-enough-to-give-up": _fault(
        3,
        ("keeping/rules.py", "return has_successor and (is_spare or ", "return is_spare or (has_successor and "),
        ("keeping/kept_list.py", "self.holders(goal, held.version)", "self.holders(goal)"),
    ),
    "typo-voids-the-list": _fault(3, ("keeping/entries.py", "return tuple(entries),", "return () if faults else tuple(entries),")),
    "kept-bytes-are-not-hashed": _fault(
        4,
        ("keeping/fetcher.py", "await holdings.hash(goal.id)", "pass"),
        ("keeping/holdings.py", "await self.hash(goal_id)", "pass"),
    ),
    "wait-trusts-an-old-list": _fault(4, ("keeping/overview.py", "self._kept.is_outdated(identity)", "False")),
    "only-holders-name-a-tag": _fault(5, ("keeping/rules.py", "default=seen", "default=None")),
}  # fmt: skip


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

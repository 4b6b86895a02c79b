#!/usr/bin/env python3
"""Find names, and phrases in comments, docstrings and messages, that readers stumble over.

    python scripts/check_language.py           check all Python files and pyproject.toml
    python scripts/check_language.py FILE...   check these files

Prints each phrase with a suggestion, and exits with 1 if there are any.
"""

import ast
import io
import re
import sys
import tokenize
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

FOLDERS = ("app", "bench", "deploy", "peerd_gossip", "scripts", "tests")
FILES = ("*.py", "*.toml", *(f"{folder}/**/*.py" for folder in FOLDERS))
EXCLUDED = (
    "app/api/",
    "app/containerd/_pb/",
    "peerd_gossip/_pb/",
    "scripts/check_language.py",
    "tests/test_language.py",
)
"""Generated code, and the phrases of this check."""

SUGGESTIONS = {
    r"\bcan not\b": "cannot",
    r"\bright would be\b": "expected",
    r"\b(is|are|was|were) (told|given back|hung up on)\b": "say who does it: the server sends, the cache evicts",
    r"(?<![\w,] )\b(Who|Whom)\b(?![^.]*\?)": "name the subject: the node, the client",
    r"\b([Ss]omebody|[Ee]verybody|[Ww]hoever)\b": "name it: a node, all nodes, the client",
    r"\b([Ff]or|[Aa]fter|[Oo]f|[Ii]n) so (long|many|much)\b": "name the quantity: for this time",
    r"\b(has|have|had|give|gives|gave|grants|with|for) leave\b": "lease",
    # `peerd doctor` has a check with this name, which programs read.
    r"(?<!\bmirror )\bdoors?\b": "listener or endpoint",
    r"\b(former|new|next|last|another) (life|lives)\b": "incarnation",
    r"\bgo(es|ne)? on (with|at|to)\b": "continue, resume or fall back",
}
"""Regular expressions and what to write instead."""

NAMES = {
    "believed": "trusted, or cached",
    "conduct": "behaviour, or ranking",
    "lessee": "lease holder",
    "patience": "timeout, or retry policy",
    "shun": "avoid, or ban",
    "somebody": "node, peer or client",
    "told": "notified, sent or announced",
    "under_way": "in flight, or in progress",
}
"""Words that must not be part of a name, in snake case, and what to write instead."""

ANY_PHRASE = re.compile("|".join(SUGGESTIONS))
ANY_NAME = re.compile("|".join(NAMES).replace("_", "_?"), re.IGNORECASE)
WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")

CODE = re.compile(r"`[^`]*`|\S+\.(py|md)\b|\w+[_=({]\S*")
COMMENT = re.compile(r"(?:^|\s)#+ (.*)")


def main(arguments: list[str]) -> int:
    """Check the files; returns the exit code."""
    files = [Path(name) for name in arguments] or [
        path
        for pattern in FILES
        for path in sorted(ROOT.glob(pattern))
        if not str(path.relative_to(ROOT)).startswith(EXCLUDED)
    ]
    found = [
        f"{path}:{line}: {phrase!r}: {suggestion}"
        for path in files
        for line, phrase, suggestion in (*phrases(path), *names(path))
    ]
    print(*found, sep="\n", end="\n" if found else "")
    return 1 if found else 0


def texts(path: Path) -> Iterator[tuple[int, str]]:
    """Yield each line of comments, docstrings and messages with its number, without code."""
    source = path.read_text(encoding="utf-8")
    if not ANY_PHRASE.search(source):  # Parsing takes longer than this search.
        return
    for number, line in enumerate(source.splitlines(), 1):
        if comment := COMMENT.search(line):
            yield number, CODE.sub("", comment[1])
    if path.suffix != ".py":
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
            for number, line in enumerate(node.value.splitlines(), node.lineno):
                yield number, CODE.sub("", line.strip())


def phrases(path: Path) -> Iterator[tuple[int, str, str]]:
    """Yield line, phrase and suggestion for the phrases in a file."""
    for number, text in texts(path):
        for pattern, suggestion in SUGGESTIONS.items():
            for match in re.finditer(pattern, text):
                yield number, match[0], suggestion


def names(path: Path) -> Iterator[tuple[int, str, str]]:
    """Yield line, name and suggestion for the names in a Python file that contain a word of `NAMES`."""
    source = path.read_text(encoding="utf-8")
    if path.suffix != ".py" or not ANY_NAME.search(source):
        return
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type == tokenize.NAME:
            words = "_".join(WORD.findall(token.string)).lower()
            for word, suggestion in NAMES.items():
                if f"_{word}_" in f"_{words}_":
                    yield token.start[0], token.string, suggestion


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

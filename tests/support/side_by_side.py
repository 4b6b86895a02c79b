"""Lets the tests of a file that mostly wait, for real time-outs or rates, wait at the same time."""

import inspect
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import wraps
from typing import Any

import pytest

_OUTCOME = pytest.StashKey[Future[None]]()
_REQUEST = inspect.Parameter("request", inspect.Parameter.KEYWORD_ONLY)


def side_by_side(test: Callable[..., None]) -> Callable[..., None]:
    """The first such test of a file runs all that are selected, each in a thread. Then each reports its own outcome.

    These tests must not disturb each other. Each gets its own parameters and `tmp_path`. All other fixtures are shared,
    so they must have the scope of the module, and no parameters.
    """

    @wraps(test)
    def report(*, request: pytest.FixtureRequest, **_: object) -> None:
        if _OUTCOME not in request.node.stash:
            _run_all(request)
        request.node.stash[_OUTCOME].result()

    signature = inspect.signature(test)
    vars(report).update(
        __signature__=signature.replace(parameters=[*signature.parameters.values(), _REQUEST]), in_thread=test
    )
    return report


def _run_all(request: pytest.FixtureRequest) -> None:
    calls = {}
    for item in request.session.items:
        if item.parent is request.node.parent and hasattr(item.function, "in_thread"):
            with suppress(pytest.skip.Exception):  # Its fixture will skip it again in its turn.
                calls[item] = _arguments(item, request)
    with ThreadPoolExecutor(len(calls), "side by side") as threads:
        for item, arguments in calls.items():
            item.stash[_OUTCOME] = threads.submit(item.function.in_thread, **arguments)


def _arguments(item: pytest.Function, request: pytest.FixtureRequest) -> dict[str, Any]:
    own = dict(item.callspec.params) if hasattr(item, "callspec") else {}
    own["tmp_path"] = request.getfixturevalue("tmp_path_factory").mktemp("side-by-side")
    names = inspect.signature(item.function.in_thread).parameters
    return {name: own[name] if name in own else request.getfixturevalue(name) for name in names}

"""Finds the tests that get the marker `system`: those whose code or fixtures can reach `tests/support/needs.py`.

Every test that needs root or starts a server asks that module. The search follows names through the functions, classes
and modules of `tests`.
"""

import inspect
from collections.abc import Iterator
from functools import cache
from types import CodeType

import pytest

from tests.support import needs


def needs_system(item: pytest.Function) -> bool:
    """Whether the test may need root, a node or another program."""
    fixtures = [one.func for overrides in item._fixtureinfo.name2fixturedefs.values() for one in overrides]
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    return any(_reaches_needs(one) for one in (item.function, *fixtures, *parameters) if _is_ours(one))


def _is_ours(thing: object) -> bool:
    is_code = inspect.isroutine(thing) or inspect.isclass(thing)
    return is_code and str(getattr(thing, "__module__", "")).startswith("tests.")


@cache
def _reaches_needs(start: object) -> bool:
    seen, waiting = {id(start)}, [start]
    while waiting:
        thing = waiting.pop()
        if thing.__module__ == needs.__name__:
            return True
        new = {id(one): one for one in _used_by(thing) if _is_ours(one) and id(one) not in seen}
        seen |= new.keys()
        waiting += new.values()
    return False


def _used_by(thing: object) -> Iterator[object]:
    if inspect.isclass(thing):
        yield from thing.__bases__
        yield from (getattr(value, "__func__", value) for value in vars(thing).values())
    elif inspect.isfunction(function := inspect.unwrap(thing)):  # type: ignore[arg-type]
        names = set(_names(function.__code__))
        for name in names & function.__globals__.keys():
            value = function.__globals__[name]
            if inspect.ismodule(value):
                yield from (vars(value)[attribute] for attribute in names & vars(value).keys())
            else:
                yield value


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)

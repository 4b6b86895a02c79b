"""Tests of the benchmarks, and tests in their simulations. They are here because `bench` imports `tests`."""

from tests.conftest import frozen_heap, pytest_configure

__all__ = ["frozen_heap", "pytest_configure"]

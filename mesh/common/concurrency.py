"""Runs async functions concurrently, and raises the first failure as a plain error, not an exception group."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

import trio

from mesh.errors import MeshError


async def run_all(functions: Iterable[Callable[[], Awaitable[None]]], limit: int) -> None:
    """Run async functions concurrently, started in order, at most `limit` at a time.

    The first MeshError cancels the other functions and is raised.
    """
    remaining = iter(functions)
    failures: list[MeshError] = []

    async def work(function: Callable[[], Awaitable[None]] | None) -> None:
        try:
            while function is not None:
                await function()
                function = next(remaining, None)
        except MeshError as error:
            failures.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _, first in zip(range(limit), remaining, strict=False):
            nursery.start_soon(work, first)
    if failures:
        raise failures[0]


async def first_of[First](*steps: Callable[[], Awaitable[First]]) -> First:
    """Run the steps at once until one ends. Returns its result, or raises its error without an exception group."""
    results: list[First] = []
    errors: list[Exception] = []

    async def run(step: Callable[[], Awaitable[First]]) -> None:
        try:
            results.append(await step())
        except Exception as error:
            errors.append(error)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for step in steps:
            nursery.start_soon(run, step)
    if errors:
        raise errors[0]
    return results[0]

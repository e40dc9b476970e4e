"""Weights travel over UCX where both ends want it, and go on over TCP after a crash."""

import pytest

from mesh.weights.transfer import ucx
from tests.support.weights.store_processes import fetch_through_a_crash
from tests.support.weights.two_stores import shop
from transport import available, open_fabric

pytestmark = pytest.mark.skipif("ucx" not in available(), reason="needs UCX")


@pytest.mark.parametrize("ends", [(True, True), (True, False), (False, True)])
async def test_ucx_is_open_only_for_a_transfer_whose_ends_both_want_it(tmp_path, monkeypatch, ends):
    opened = []

    def noted(name):
        opened.append(fabric := open_fabric(name))
        return fabric

    monkeypatch.setattr(ucx, "open_fabric", noted)
    async with shop(tmp_path, 1 << 30) as s:
        await s.sourced(fetch := s.begin("one"), "one", ucx=ends)
        assert "ok" in await s.answer(fetch) and len(opened) == 2 * all(ends)
        await s.until(lambda: all(fabric.worker is None for fabric in opened))


@pytest.mark.parametrize("victim", ["fetcher", pytest.param("source", marks=pytest.mark.long)])
async def test_a_crash_over_ucx_loses_no_block_and_the_fetch_goes_on_over_tcp(tmp_path, victim):
    assert await fetch_through_a_crash(tmp_path, victim)

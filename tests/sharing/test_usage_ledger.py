"""Usage adds up over sites, however often a record arrives, and stays small."""

from datetime import date, timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from mesh.daemon.sharing.ledger import DEVICES, MAX_ENTRY_BYTES, OTHERS, UsageLedger
from mesh.daemon.sharing.usage import UsageKeeper
from mesh.gossip.state.values import pack_value

DAY = date(2026, 1, 2)


def test_a_users_tokens_add_up_over_sites_and_a_copy_counts_once():
    ledger = UsageLedger("hub")
    ledger.add(DAY - timedelta(1), "sam", (1, 1, 1))
    ledger.add(DAY, "sam", (1, 10, 20))
    for counts in ([2, 5, 7], [2, 5, 7], [1, 1, 1]):
        ledger.merge(DAY, "kim", {"sam": counts, "ada": counts, DEVICES: [60, 9, 0]})
    assert ledger.report(DAY, 1, only="sam") == {
        "users": [{"day": "2026-01-02", "user": "sam", "requests": 3, "prompt_tokens": 15, "completion_tokens": 27}],
        "sites": [{"day": "2026-01-02", "site": "kim", "held_s": 60, "active_s": 9, "cost": 0}],
        "costs": [],
    }
    assert [row["user"] for row in ledger.report(DAY, 2**32)["users"]] == ["ada", "sam", "sam"]


async def test_a_site_costs_while_it_runs_and_a_device_while_it_is_held_also_through_a_restart(
    tmp_path, autojump_clock, monkeypatch
):
    # The clock would jump while a thread saves.
    monkeypatch.setattr(trio.to_thread, "run_sync", AsyncMock(side_effect=lambda write, *files: write(*files)))
    gpu = SimpleNamespace(device=SimpleNamespace(name="cuda0", price_per_hour=2.0))
    for held in (set(), {"cuda0"}):
        host = SimpleNamespace(stepping=False, devices=[gpu], devices_in_use=held.copy)
        gossip = Mock(members=list, events=lambda key: trio.open_memory_channel(0)[1])
        keeper = UsageKeeper("hub", tmp_path, gossip, host, lambda: 0.0, price_per_hour=lambda: 0.1)
        keeper.count("sam", 10, 1000)
        with trio.move_on_after(360.5):
            await keeper.run()
    (day,) = keeper.report(Mock(role="administer"), 1)["costs"]
    assert (day["cost"], day["per_million_tokens"]) == pytest.approx((0.22, 110), rel=1e-4)
    assert keeper.report(SimpleNamespace(role="submit", name="sam"), 1)["costs"][0]["per_million_tokens"] is None


def test_records_without_sense_are_left_out():
    ledger = UsageLedger("hub")
    for record in (None, [], {"a": 1, "b": [1], "c": [-1, 0, 0], "d": ["1", 0, 0], b"e": [1, 1, 1]}):
        ledger.merge(DAY, "kim", record)
    assert not ledger.days


def test_a_crowd_of_users_loses_no_token_and_todays_record_fits_into_gossip():
    ledger = UsageLedger("hub")
    for back in range(40):
        for user in range(100):
            ledger.add(DAY - timedelta(back), f"local@{user:063}", (1, 2**40, 2**40))
    entry = ledger.entry()
    assert len(pack_value(entry)) <= MAX_ENTRY_BYTES and OTHERS in entry[str(DAY)]
    assert sum(counts[0] for counts in entry[str(DAY)].values()) == 100

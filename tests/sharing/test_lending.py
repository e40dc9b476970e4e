"""A site lends on its owner's terms, and its gossip rests when nothing needs it."""

import re
from datetime import datetime

import pytest
import trio

from mesh.daemon.sharing.lender import TERMS_FILE, Lender, Sensors
from mesh.daemon.sharing.pacing import GossipPacer
from mesh.daemon.sharing.terms import LendingTerms
from mesh.devices.device import LocalDevice
from mesh.errors import ConfigError
from topology.snapshot import Device

GIB = 2**30


def at(weekday, time):
    """Monday is 1."""
    return datetime.fromisoformat(f"2024-01-0{weekday} {time}")


@pytest.mark.parametrize(
    ("hours", "inside", "outside"),
    [
        ("22:00-07:00", [(1, "22:00"), (1, "06:59"), (7, "23:59")], [(1, "07:00"), (3, "21:59")]),
        ("Mon-Fri 9 - 17:30, sat-sun", [(5, "17:29"), (6, "00:00"), (7, "23:59")], [(1, "00:00"), (5, "17:30")]),
        ("sun 22-2", [(1, "01:00")], [(7, "01:00"), (1, "23:00")]),
        ("fri-mon 18-24", [(1, "23:59"), (7, "18:00")], [(2, "00:00"), (4, "19:00")]),
    ],
)
def test_hours_may_pass_midnight_and_the_end_of_the_week(hours, inside, outside):
    assert [each for each in inside + outside if LendingTerms(hours).lends_at(at(*each))] == inside


@pytest.mark.parametrize("key", ["hours", "give_way"])
@pytest.mark.parametrize("text", ["", "9", "9-25", "9-9", "9-17,", "1 2-14", "never,battery", "a\nb", "1-2," * 200])
def test_terms_without_sense_are_refused_in_one_line(key, text):
    with pytest.raises(ConfigError, match=rf"^{key.replace('_', '-')} .*\Z"):
        LendingTerms(**{key: text})


class Laptop:
    """A model holds 8 of its card's 16 GiB whenever it is lent."""

    model_gib = 8
    devices = (LocalDevice(Device("cuda0", "cuda", "nvidia", 16 * GIB, 16 * GIB, {"float32": 1e12}), "cuda:0", 1),)

    def __init__(self, folder):
        self.time, self.on_battery, self.own_gib, self.reason = at(1, "12:00"), False, 0, ""
        sensors = Sensors(lambda: self.time, lambda: self.on_battery, self.read)
        self.lender = Lender(folder, self, self.give_way, sensors)

    def devices_in_use(self):
        return set() if self.reason else {"cuda0"}

    def free_bytes(self):
        return {"cuda0": (16 - self.model_gib * (not self.reason)) * GIB}

    def read(self, device):
        return self.free_bytes()["cuda0"] - self.own_gib * GIB

    async def give_way(self, reason):
        self.reason = reason

    async def after(self, **changes):
        vars(self).update(changes)
        await self.lender.apply()
        return self.reason


async def test_a_site_gives_way_only_as_its_terms_say_also_after_a_restart(tmp_path):
    laptop = Laptop(tmp_path)
    assert not await laptop.after(on_battery=True, own_gib=8)
    await laptop.lender.change(give_way="battery")
    await laptop.lender.change(hours="9-17")
    laptop = Laptop(tmp_path)
    assert await laptop.after(on_battery=True) == "the machine runs on battery"
    assert await laptop.after(on_battery=False, time=at(1, "17:00")) == "it is outside the hours 9-17"
    assert not await laptop.after(time=at(2, "09:00"))


async def test_a_model_that_fills_the_device_is_taken_for_another_program_once_at_most(tmp_path, mock_clock):
    laptop = Laptop(tmp_path)
    await laptop.lender.change(give_way="memory")
    await laptop.after(model_gib=15)
    mock_clock.jump(61)
    assert not await laptop.after() and not await laptop.after()
    assert await laptop.after(own_gib=0.75)


async def test_a_device_returns_when_there_has_been_room_for_a_while_and_later_each_time(tmp_path, mock_clock):
    laptop = Laptop(tmp_path)
    await laptop.lender.change(give_way="memory")
    assert not await laptop.after(own_gib=6)
    for wait_s in (60, 120):
        assert await laptop.after(own_gib=7) == "other programs need the memory of cuda0"
        mock_clock.jump(10_000)
        assert await laptop.after(own_gib=14)
        mock_clock.jump(wait_s - 1)
        assert await laptop.after(own_gib=0)
        mock_clock.jump(1)
        assert not await laptop.after()


def test_damaged_terms_are_named_and_lend_nothing(tmp_path):
    (tmp_path / TERMS_FILE).write_text("[]")
    with pytest.raises(ConfigError, match=re.escape(f"{TERMS_FILE} cannot be read")):
        Laptop(tmp_path)


class PacedGossip:
    is_resting = refreshes = has_jobs = has_users = False

    def __init__(self):
        self.changes, self.received = trio.open_memory_channel(1)

    def rest(self, is_resting):
        self.is_resting = is_resting

    def refresh_bandwidths(self, refreshes):
        self.refreshes = refreshes

    def events(self, key):
        return self.received


@pytest.mark.parametrize("cause", ["has_jobs", "has_users"])
async def test_gossip_wakes_at_once_and_rests_only_without_jobs_and_users(cause, nursery, autojump_clock):
    gossip = PacedGossip()
    nursery.start_soon(GossipPacer(gossip, has_jobs=lambda: gossip.has_jobs, has_users=lambda: gossip.has_users).run)
    await trio.sleep(36)
    assert gossip.is_resting
    setattr(gossip, cause, True)
    gossip.changes.send_nowait("updated")
    for wait_s in (0.001, 600):
        await trio.sleep(wait_s)
        assert not gossip.is_resting
    assert gossip.refreshes == gossip.has_jobs
    setattr(gossip, cause, False)
    await trio.sleep(6)
    assert gossip.is_resting and not gossip.refreshes

"""What sites tell of their models is read with bounds, and shown as it was told."""

from pathlib import Path

import msgpack
import pytest

from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.host.weights.holdings import described, of_folder, of_store, read_cache, read_held
from mesh.daemon.host.weights.local_models import LocalModels
from mesh.errors import RequestError

ROW = {
    "root": b"r" * 32, "name": "m", "path": "/m", "cached": True, "bytes": 3, "total_bytes": 9,
    "layers": [[0, 2], [4, 5]], "in_use": False,
}  # fmt: skip


def test_a_row_of_the_store_is_shown_as_what_it_holds():
    told = described("a", {"models": [of_store(ROW)], "cache": {"used": 3, "limit": 10}})
    assert told == {
        "site": "a",
        "models": [
            {
                "name": "m", "root": (b"r" * 32).hex(), "whole": False, "layers": [[0, 2], [4, 5]],
                "bytes": 3, "total_bytes": 9, "cached": True,
            }
        ],
        "cache": {"used_bytes": 3, "limit_bytes": 10},
    }  # fmt: skip


def test_a_folder_that_nobody_hashed_is_whole_and_has_no_root():
    (model,) = described("a", {"models": [of_folder("m", 7)], "cache": {}})["models"]
    assert (model["whole"], model["layers"], model["root"], model["bytes"]) == (True, [], "", 7)


@pytest.mark.parametrize(
    "wrong",
    [{"bytes": -1}, {"bytes": 1 << 70}, {"total": "x"}, {"root": b"short"}, {"layers": [[3, 1]]}, {"name": "n" * 201}],
)
def test_a_row_that_cannot_be_is_left_out(wrong):
    assert read_held({"models": [{**of_store(ROW), **wrong}, of_store(ROW)]}) == read_held({"models": [of_store(ROW)]})


@pytest.mark.parametrize("entry", [None, [], {}, {"cache": 3}, {"cache": {"used": -1, "limit": 2}}, {"models": 4}])
def test_an_entry_that_is_none_tells_nothing(entry):
    assert read_cache(entry) == {}
    assert read_held(entry) == []


#: As a root it would be so many zeros, in every peer that reads it.
NUMBER = 1 << 50


def test_a_number_in_the_place_of_bytes_takes_no_memory():
    row = {"name": "m", "root": NUMBER, "layers": [[0, 1]], "whole": True}
    assert read_held({"models": [row]}) == []
    offer = {"root": NUMBER, "name": "m", "owner": "o", "sources": [], "revision": "", "withheld": False}
    with pytest.raises(RequestError, match="Expected `bytes`, got `int`"):
        WeightsOffer.read(msgpack.packb(offer))


def test_the_disk_is_asked_once_for_the_size_of_a_folder(monkeypatch):
    asked, published = [], []
    monkeypatch.setattr("mesh.daemon.host.weights.local_models.size_of", lambda path: asked.append(path) or 7)
    local = LocalModels("a", withhold=(), publish=published.append, held=dict, folders=[Path("/")])
    for path in ("/one", "/two", "/three"):
        local.note_opened(path, path[1:])
    assert asked == ["/one", "/two", "/three"]
    assert [model["bytes"] for model in published[-1]["models"]] == [7, 7, 7]

"""What other sites learn when a site's file is replaced."""

import pytest

from mesh.daemon.host.weights.holdings import modelfile_key, read_fingerprints, read_held
from mesh.daemon.host.weights.local_models import LocalModels
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.folders import FoundModel
from mesh.weights.calls import RemoveModels
from tests.support.host.site_weights import OTHER, ROOT, FakeStore, site
from tests.support.weights.weight_models import write_folder


def stored(path, *, cached):
    sizes = {"bytes": 1, "total_bytes": 1, "layers": [[0, 4]], "in_use": False}
    return {"root": ROOT, "name": "m", "path": str(path), "cached": cached, **sizes}


async def test_a_copy_of_the_former_content_does_not_hide_the_file_that_replaced_it(tmp_path):
    """A successor fetches such a copy if the file is replaced just after another site's job has loaded it."""
    held = {}
    home = LocalModels("home", withhold=(), publish=lambda entry: held.update(home=entry), held=dict)
    home.found_changed({"m": FoundModel(str(tmp_path / "m.gguf"), 1)})
    home.note_fingerprint("m", str(tmp_path / "m.gguf"), Fingerprint("new", "new"))
    home.store_changed([stored(tmp_path / "cache", cached=True)], {})
    async with site(tmp_path, held=held, trust_texts=("*",)) as laptop:
        assert [(each.root, each.fingerprint) for each in laptop.weights.names.originals("m")] == [(b"", "new")]


@pytest.mark.parametrize("was_missing", [False, True])
async def test_the_former_root_is_never_announced_with_the_new_fingerprint(tmp_path, was_missing):
    class Store(FakeStore):
        async def call(self, request, deadline_s, on_event=None):
            assert request == RemoveModels([ROOT])
            home.weights.local.store_changed([], {})

    folder, entries = write_folder(tmp_path / "m", layers=1, rows=1), []
    file = folder / "model.safetensors"
    async with site(tmp_path, store=Store(), publish=entries.append) as home:
        home.weights.local.hub_changed({}, (), {"own/m": folder})  # so that it is shared
        former = await home.weights.refresh_fingerprint("m", str(folder))
        home.weights.local.store_changed([stored(folder, cached=False)], {})
        if was_missing:
            file.unlink()
            assert await home.weights.refresh_fingerprint("m", str(folder)) == UNKNOWN
        (write_folder(tmp_path / "next", layers=1, rows=2) / file.name).replace(file)
        present = await home.weights.refresh_fingerprint("m", str(folder))
    assert read_fingerprints(entries[-1], "m") == {present.sampled} != {former.sampled}
    assert all(read_fingerprints(entry, "m") <= {former.sampled} for entry in entries if read_held(entry))


async def test_a_model_keeps_its_fingerprint_if_its_file_is_replaced_while_it_is_fetched(tmp_path):
    def entry(root, sampled):
        row = {"root": root, "name": "m", "layers": [[0, 4]], "whole": True, "bytes": 1, "total": 1, "cached": False}
        return {"models": [row], "fingerprints": [[modelfile_key("m"), sampled]]}

    class Store(FakeStore):
        async def call(self, request, deadline_s, on_event=None):
            held["home"] = entry(OTHER, "new")
            return await super().call(request, deadline_s, on_event)

    held = {"home": entry(ROOT, "former")}
    async with site(tmp_path, held=held, store=Store(), trust_texts=("*",)) as laptop:
        laptop.store.filled = str(write_folder(tmp_path / "cache" / "m", layers=1, rows=1))
        info = await laptop.weights.inspect("m")
    assert (info.content, info.fingerprint.sampled) == (ROOT.hex(), "former")

"""Whole models come from a hub into its cache: only the needed files, verified, and resumed after any break."""

import hashlib
import json
from pathlib import Path

import pytest
from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store, shared_store_blob_paths

from mesh.cli.models import pull
from mesh.daemon.jobs.fetch import HubFetch
from mesh.errors import ModelError
from mesh.models.fetch import FetchOutline, FetchProgress
from mesh.models.gguf_parts import projector_of
from mesh.models.hub import HubName, snapshot
from mesh.models.remote import client
from mesh.models.remote.client import HubUnavailable
from mesh.models.remote.gating import may_be_gated
from mesh.models.resolve import resolve
from mesh.names.hub_cache import remove
from mesh.processes.interpreter import python_module
from mesh.processes.pipe_calls import PipeCalls
from mesh.weights.hub.listings import listing_of
from tests.support.weights.mock_hub import COMMIT, MockHub, files_of
from tests.support.weights.weight_models import write_folder

ID = "Org/Model"
FIRST, SECOND = "model-1-of-2.safetensors", "model-2-of-2.safetensors"
NEEDED = {
    "config.json": b"{}",
    "generation_config.json": b"{ }",
    "model.safetensors.index.json": json.dumps({"weight_map": {"a": FIRST, "b": SECOND}}).encode(),
    FIRST: bytes(range(256)) * 12_000,
    SECOND: b"second",
    "tokenizer.json": b'{"of": "the model"}',
    "tokenizer_config.json": b'{"of": "the tokenizer"}',
    "merges.txt": b"a b",
    "spiece.model": b"pieces",
    "chat_template.jinja": b"{{ messages }}",
}
USELESS = {
    "consolidated.safetensors": b"twice",
    "original/model.safetensors": b"thrice",
    "original/tokenizer.model": b"again",
    "pytorch_model.bin": b"pickled",
    "onnx/config.json": b"{}",
    "README.md": b"read me",
}
SPLIT = ["Q8_0/m-Q8_0-00001-of-00002.gguf", "Q8_0/m-Q8_0-00002-of-00002.gguf"]
GGUFS = ["m-Q4_K_M.gguf", "m-Q4_K.gguf", "m-IQ4_XS.gguf", "m-UD-Q4_K_XL.gguf", "m.f16.gguf", "mmproj-f16.gguf", *SPLIT]


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "RETRY_S", 0.0)
    with MockHub() as hub:
        hub.repositories = {ID: NEEDED | USELESS, f"{ID}-GGUF": {name: name.encode() for name in GGUFS}}
        hub.use(monkeypatch, tmp_path)
        yield hub


def leftovers(home):
    return [path.name for path in home.rglob("*") if path.suffix in (".partial", ".incomplete")]


@pytest.mark.parametrize("lists", [True, False])
def test_only_the_needed_files_come_also_from_a_mirror_without_listings(hub, lists):
    hub.lists = lists
    folder = resolve(ID)
    assert folder.name == COMMIT and files_of(folder) == NEEDED
    hub.requests.clear()
    assert resolve(ID) == resolve(ID.lower()) == resolve(f"{ID}@{COMMIT}") == folder and not hub.requests


def test_an_id_in_another_letter_case_is_cached_under_the_right_one(hub):
    assert resolve(ID.upper()).parents[1].name == "models--Org--Model"


def test_a_renamed_repository_stays_in_the_cache_under_the_name_that_was_given(hub, tmp_path):
    old = "Org/Former"
    hub.refuse = lambda method, path: (307, {"Location": path.replace(old, ID)}) if old in path else None
    folder = resolve(old)
    assert snapshot(old) == folder and files_of(folder) == NEEDED
    (folder / "generation_config.json").unlink()
    hub.sent.clear()
    assert files_of(resolve(old)) == NEEDED and not hub.weights_sent()


def test_the_hubs_library_finds_what_was_downloaded(hub, tmp_path):
    from huggingface_hub import try_to_load_from_cache

    folder = resolve(ID)
    assert try_to_load_from_cache(ID, FIRST, cache_dir=tmp_path / "hub") == str(folder / FIRST)


def test_a_response_that_breaks_off_is_resumed_at_its_last_byte(hub):
    hub.cut_after = 700_000
    assert files_of(resolve(ID)) == NEEDED and hub.weights_sent() == len(NEEDED[FIRST] + NEEDED[SECOND])


def test_a_download_that_gets_nothing_more_fails_and_the_next_goes_on(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "SILENT_S", 0.0)
    hub.cut_after = 2 << 20
    with pytest.raises(ModelError, match=r"nothing more of Org/Model came .* try again to resume"):
        resolve(ID)
    hub.cut_after, hub.sent = None, []
    assert files_of(resolve(ID)) == NEEDED and not leftovers(tmp_path)
    assert min(offset for name, offset, _ in hub.sent if name == FIRST) == 2 << 20


@pytest.mark.parametrize(
    ("has_ranges", "kept"), [(True, NEEDED[FIRST][:999]), (False, NEEDED[FIRST][:999]), (True, b"x")]
)
def test_what_killed_downloads_of_the_library_left_is_used_or_replaced(hub, tmp_path, has_ranges, kept):
    hub.has_ranges = has_ranges
    blobs = tmp_path / "hub" / "models--Org--Model" / "blobs"
    blobs.mkdir(parents=True)
    for word, data in (("aa", kept), ("bb", b"")):
        (blobs / f"{hub.etag(FIRST, NEEDED[FIRST])}.{word}.incomplete").write_bytes(data)
    assert files_of(resolve(ID)) == NEEDED and not leftovers(tmp_path)


@pytest.mark.parametrize("name", [FIRST, "tokenizer.json"])
def test_a_file_with_a_wrong_byte_is_refused_and_not_kept(hub, tmp_path, name):
    hub.damaged = {name}
    with pytest.raises(ModelError, match=f"{name} of {ID} does not have the hash"):
        resolve(ID)
    hub.damaged = set()
    assert files_of(resolve(ID)) == NEEDED and not leftovers(tmp_path)


@pytest.mark.parametrize("name", ["tokenizer_config.json", "chat_template.jinja", "generation_config.json", SECOND])
def test_a_half_fetched_model_is_completed(hub, name):
    link = resolve(ID) / name
    link.resolve().unlink()
    hub.sent.clear()
    assert files_of(resolve(ID)) == NEEDED
    assert {path for path, _, _ in hub.sent} - {"model.safetensors.index.json"} == {name}


def test_a_model_that_has_no_chat_template_is_not_asked_for_again(hub):
    del hub.repositories[ID]["chat_template.jinja"]
    resolve(ID)
    hub.requests.clear()
    resolve(ID)
    assert not hub.requests


def test_lack_of_room_is_said_before_any_weights_come(hub, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda path: type("Usage", (), {"free": 1 << 20}))
    with pytest.raises(ModelError, match=r"needs 2\.9 MiB more, and the disk of .* has 1(\.0)? MiB free"):
        resolve(ID)
    assert not hub.weights_sent()


@pytest.mark.parametrize(
    ("name", "token", "reason"),
    [
        ("Org/Mdoel", "", r"Org/Mdoel was not found .*check its spelling\. If it is private, set HF_TOKEN"),
        ("Org/Mdoel", "hf_right", r"was not found .*check its spelling.*HF_TOKEN has no access"),
        (ID, "", r"Org/Model is gated: request access at http://.*/Org/Model .*set HF_TOKEN"),
        (ID, "hf_other", r"is gated: request access .* the account of this site's HF_TOKEN"),
        (ID, "hf_expired", r"rejects this site's token"),
        (f"{ID}@v9", "hf_right", r"has no such revision \(for revision v9\)"),
    ],
)
def test_refusals_of_the_hub_are_named(hub, monkeypatch, name, token, reason):
    hub.gated = {ID}
    monkeypatch.setenv("HF_TOKEN", token)
    with pytest.raises(ModelError, match=reason):
        resolve(name)


def test_the_token_opens_a_gated_model_and_goes_to_the_hub_alone(hub, monkeypatch):
    hub.gated = {ID}
    monkeypatch.setenv("HF_TOKEN", hub.token)
    assert files_of(resolve(ID)) == NEEDED
    sent = {(path.startswith("/storage"), "Authorization" in headers) for _, path, headers in hub.requests}
    assert sent == {(True, False), (False, True)}


@pytest.mark.parametrize("is_gated", [False, True])
def test_a_downloaded_model_is_known_to_be_gated_without_the_hub(hub, monkeypatch, is_gated):
    hub.gated = {ID} if is_gated else set()
    monkeypatch.setenv("HF_TOKEN", hub.token)
    assert listing_of(resolve(ID)).is_gated is is_gated


@pytest.mark.parametrize("is_gated", [False, True])
def test_the_hub_is_asked_once_whether_the_download_of_another_program_is_gated(hub, monkeypatch, is_gated):
    hub.gated = {ID} if is_gated else set()
    monkeypatch.setenv("HF_TOKEN", hub.token)
    snapshot = resolve(ID)
    (snapshot.parent.parent / (".gated" if is_gated else ".public")).unlink()
    hub.requests.clear()
    with monkeypatch.context() as offline:
        offline.setenv("HF_HUB_OFFLINE", "1")
        assert may_be_gated(ID, snapshot.name)
        offline.delenv("HF_TOKEN")
        assert not may_be_gated(ID, snapshot.name)
    assert [may_be_gated(ID, snapshot.name) for _ in range(2)] == [is_gated] * 2
    assert len(hub.requests) == 1


@pytest.mark.parametrize("headers", [{"RateLimit": '"resolvers";r=0;t=0'}, {"Retry-After": "0"}])
def test_a_rate_limit_is_waited_for_and_said(hub, headers):
    refusals, said = [(429, headers)], []
    hub.refuse = lambda method, path: refusals.pop() if refusals and FIRST in path else None
    assert files_of(resolve(ID, on_wait=said.append)) == NEEDED
    assert said == ["the hub's rate limit, which ends in 1 s; a token in HF_TOKEN raises the limit", ""]


def test_a_rate_limit_of_hours_is_an_error(hub):
    hub.refuse = lambda method, path: (429, {"Retry-After": "7200"})
    with pytest.raises(ModelError, match=r"rate limit holds back Org/Model \(429\)"):
        resolve(ID)


def test_a_listing_cannot_name_a_place_outside_of_the_cache(hub, tmp_path):
    hub.repositories["Org/Evil"] = {"../../../../out.gguf": b"data"}
    with pytest.raises(ModelError):
        resolve("Org/Evil")
    assert not list(tmp_path.rglob("*.gguf"))


@pytest.mark.parametrize(
    ("ending", "files"),
    [
        (":Q4_K_M", ["m-Q4_K_M.gguf"]),
        (":q4_k_m@main", ["m-Q4_K_M.gguf"]),
        ("@main:Q4_K", ["m-Q4_K.gguf"]),
        (":F16", ["m.f16.gguf"]),
        (":Q4_K_XL", ["m-UD-Q4_K_XL.gguf"]),
        (":q8_0", SPLIT),
        ("/m-IQ4_XS.gguf", ["m-IQ4_XS.gguf"]),
        (f"/{SPLIT[1]}", SPLIT),
        (f"@{COMMIT}/{SPLIT[0]}", SPLIT),
    ],
)
def test_a_gguf_model_is_named_by_quantisation_or_file(hub, ending, files):
    name = f"{ID}-GGUF{ending}"
    first = resolve(name)
    assert first.as_posix().endswith(f"{COMMIT}/{files[0]}") and first.read_bytes() == files[0].encode()
    assert sorted(path for path, _, _ in hub.sent) == [*files, "mmproj-f16.gguf"]
    hub.requests.clear()
    assert resolve(name) == snapshot(name) == first and not hub.requests


def test_a_gguf_repository_alone_is_its_only_model_or_lists_the_candidates(hub):
    listed = f"name one of {ID}-GGUF:Q8_0, :IQ4_XS, :Q4_K, :Q4_K_M, :UD-Q4_K_XL, :f16$"
    with pytest.raises(ModelError, match=f"holds 6 GGUF models: {listed}"):
        resolve(f"{ID}-GGUF")
    with pytest.raises(ModelError, match=f"has no quantisation Q2_K: {listed}"):
        resolve(f"{ID}-GGUF:Q2_K")
    hub.repositories["Org/One"] = {"config.json": b"{}", "mmproj-f16.gguf": b"eyes", **dict.fromkeys(SPLIT, b"part")}
    assert resolve("Org/One").as_posix().endswith(SPLIT[0])
    assert resolve("Org/One").as_posix().endswith(SPLIT[0])
    assert projector_of(resolve("Org/One")).read_bytes() == b"eyes"


@pytest.mark.parametrize("name", ["a/b", "a/b@refs/pr/3", "a/b:Q4_0@v1", "a/b/c/d.gguf@v1"])
def test_a_name_is_written_as_it_is_read(name):
    assert str(HubName.parse(name)) == name


def test_an_offline_site_makes_no_request(hub, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with pytest.raises(ModelError, match="HF_HUB_OFFLINE forbids"):
        resolve(ID)
    assert not hub.requests


async def test_a_peers_process_tells_how_far_it_is_and_fetches_only_headers(hub, tmp_path):
    hub.repositories[ID] = files_of(write_folder(tmp_path / "model", layers=1))
    told = []
    async with PipeCalls(python_module("mesh.models.fetch"), "the fetcher").running() as fetcher:
        assert "ok" in await fetcher.ask(FetchOutline(ID, bytes(tmp_path / "outlines")).message(), 60, told.append)
    header = 8 + int.from_bytes(hub.repositories[ID]["model.safetensors"][:8], "little")
    assert FetchProgress(*told[-1]["event"]).done >= header == hub.weights_sent()


async def test_a_peer_learns_from_its_process_that_the_hub_is_unavailable(hub, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with pytest.raises(HubUnavailable, match="HF_HUB_OFFLINE forbids"):
        await HubFetch(tmp_path / "outlines")(ID, print)


def test_pull_checks_a_model_then_downloads_it_whole(hub, monkeypatch, capsys):
    checked = []
    monkeypatch.setattr(pull, "inspected", lambda name: checked.append((name, hub.weights_sent())))
    for _ in range(2):
        pull.pull(f"hf.co/{ID}", json=True)
        answer = json.loads(capsys.readouterr().out)
        assert files_of(Path(answer["path"])) == NEEDED and answer["bytes"] == sum(map(len, NEEDED.values()))
    assert checked == [(ID, 0)]
    with pytest.raises(ModelError, match="is not a model at the Hugging Face hub"):
        pull.pull(answer["path"])


@pytest.mark.parametrize(
    "model", ["m-IQ4_XS-imatrix.gguf", "m-imatrix-IQ4_XS.gguf", "IQ4_XS/m-imatrix.gguf", "m.imatrix.IQ4_XS.gguf"]
)
def test_a_model_quantised_with_an_importance_matrix_is_no_calibration_data(model):
    others = [
        "m-imatrix.gguf",
        "imatrix_unsloth.gguf",
        "imatrix-Q8_0.gguf",
        "m-BF16.imatrix.gguf",
        "m.mmproj-Q8_0.gguf",
        "mtp-m-Q8_0.gguf",
    ]
    for name in (HubName(ID), HubName(ID, quantisation="IQ4_XS")):
        assert name.choose_gguf([model, *others]) == [model]


@pytest.mark.parametrize(
    ("status", "code", "said"),
    [
        (401, "GatedRepo", "is gated, and .* is not sent your token"),
        (401, "", "was not found: .* is not sent your token"),
        (404, "RevisionNotFound", "has no such revision"),
        (403, "", r"which refuses it \(403\)"),
    ],
)
def test_a_refusal_behind_a_mirrors_redirect_is_no_outage(hub, monkeypatch, status, code, said):
    monkeypatch.setenv("HF_TOKEN", hub.token)
    moved = (308, {"Location": f"{hub.storage}/behind"})
    hub.refuse = lambda method, path: (status, {"X-Error-Code": code}) if path == "/behind" else moved
    with pytest.raises(ModelError, match=said):
        resolve(ID)
    assert all(("Authorization" in headers) == (path != "/behind") for _, path, headers in hub.requests)


def test_storage_is_asked_a_few_times_for_a_file_that_it_refuses(hub):
    refusals = [(403,)] * 3 + [(404,)] * 4
    hub.refuse = lambda _, path: refusals.pop() if refusals and "/storage" in path and SECOND in path else None
    with pytest.raises(ModelError, match=f"{SECOND} .* which does not have it"):
        resolve(ID)
    assert files_of(resolve(ID)) == NEEDED and not refusals


@pytest.mark.parametrize("file", [FIRST, "tokenizer.json"])
@pytest.mark.parametrize("damage", ["cut", "changed", "copied", "beside a missing file"])
def test_pull_fetches_a_damaged_file_again_and_no_other(hub, monkeypatch, file, damage):
    monkeypatch.setattr(pull, "inspected", str)
    folder, missing = resolve(ID), {SECOND} if "missing" in damage else set()
    for name in {file} if damage == "copied" else missing:
        (folder / name).resolve().unlink()
        (folder / name).unlink()
    (folder / file).write_bytes(NEEDED[file][::-1] if damage == "changed" else NEEDED[file][:5])
    hub.sent.clear()
    pull.pull(ID)
    assert files_of(folder) == NEEDED
    assert {path for path, _, _ in hub.sent if "index" not in path} == {file, *missing}


@pytest.mark.parametrize("file", ["tokenizer_config.json", "chat_template.jinja"])
@pytest.mark.parametrize("how", ["through the link", "as a new file", "beside a missing file", "offline"])
def test_pull_leaves_edited_settings_in_use_until_they_are_deleted(hub, monkeypatch, caplog, file, how):
    monkeypatch.setattr(pull, "inspected", str)
    folder, edit = resolve(ID), b'{"of": "my own"}'
    for name in {"as a new file": [file], "beside a missing file": [SECOND]}.get(how, []):
        (folder / name).unlink()
    (folder / file).write_bytes(edit)
    monkeypatch.setenv("HF_HUB_OFFLINE", str(int(how == "offline")))
    pull.pull(ID)
    assert files_of(folder) == NEEDED | {file: edit} and (how == "offline" or "was edited, and stays" in caplog.text)
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    (folder / file).unlink()
    pull.pull(ID)
    assert files_of(folder) == NEEDED


def set_aside(folder):
    return {path.name: path.read_bytes() for path in (folder.parents[2] / ".edited").rglob("*") if path.is_file()}


def test_pull_sets_aside_what_it_replaces_unless_that_was_only_cut(hub):
    folder, changes = resolve(ID), {"config.json": b'{"typo": }', SECOND: b"SECOND"}
    for _ in range(2):
        for name, content in (changes | {FIRST: NEEDED[FIRST][:5]}).items():
            (folder / name).write_bytes(content)
        pull.pull(ID)
    assert files_of(folder) == NEEDED
    assert set_aside(folder) == changes | {f"{name}.1": content for name, content in changes.items()}


def test_removing_a_model_keeps_its_edited_and_added_settings(hub):
    folder, edits = resolve(ID), {"chat_template.jinja": b"mine", "notes.txt": b"also mine"}
    for name, content in edits.items():
        (folder / name).write_bytes(content)
    assert remove(folder.parents[2], ID) and not folder.exists() and set_aside(folder) == edits


def test_pull_names_a_damaged_gguf_file_offline_and_mends_it_online(hub, monkeypatch):
    last = resolve(f"{ID}-GGUF:Q8_0").parents[1] / SPLIT[1]
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    pull.pull(f"{ID}-GGUF")
    last.write_bytes(b"cut")
    with pytest.raises(ModelError, match=f"{SPLIT[1]} is damaged, and cannot be fetched again"):
        pull.pull(f"{ID}-GGUF")
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    pull.pull(f"{ID}-GGUF")
    assert last.read_text() == SPLIT[1] and {path for path, _, _ in hub.sent} == {*SPLIT, "mmproj-f16.gguf"}


def share(folder):
    """Move a snapshot's content to the store of all repositories, as the hub's library does after a Xet download."""
    for name, data in files_of(folder).items():
        blob, xet_hash = folder.parents[1] / "blobs" / (folder / name).readlink().name, hashlib.sha3_256(data)
        assert publish_blob_to_shared_store(
            blob_path=str(blob), xet_hash=xet_hash.hexdigest(), cache_dir=folder.parents[2], expected_size=len(data)
        )
    return folder


def shared(folder):
    return {path.read_bytes() for path in shared_store_blob_paths(folder.parents[2])}


def test_shared_content_is_freed_with_the_last_repository_that_uses_it(hub):
    hub.repositories["Org/Twin"] = NEEDED | {SECOND: b"its own"}
    folder, twin = share(resolve(ID)), share(resolve("Org/Twin"))
    assert remove(folder.parents[2], ID) < len(NEEDED[FIRST]) and NEEDED[SECOND] not in shared(folder)
    assert files_of(twin) == hub.repositories["Org/Twin"]
    assert remove(folder.parents[2], "Org/Twin") > len(NEEDED[FIRST])
    assert not shared(folder) and not set_aside(folder)


def test_removing_a_quantisation_frees_its_shared_content_alone(hub):
    resolve(f"{ID}-GGUF:Q8_0")
    folder = share(resolve(f"{ID}-GGUF:Q4_K_M").parent)
    assert remove(folder.parents[2], f"{ID}-GGUF:Q8_0") == sum(map(len, SPLIT))
    assert shared(folder) == set(files_of(folder).values()) == {b"m-Q4_K_M.gguf", b"mmproj-f16.gguf"}


def test_pull_verifies_shared_content_offline_and_leaves_no_damage_in_the_store(hub, monkeypatch):
    monkeypatch.setattr(pull, "inspected", str)
    folder = share(resolve(ID))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    pull.pull(ID)
    (folder / SECOND).chmod(0o600)
    (folder / SECOND).write_bytes(b"SECOND")
    with pytest.raises(ModelError, match=f"{SECOND} is damaged"):
        pull.pull(ID)
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    pull.pull(ID)
    assert files_of(folder) == NEEDED and set_aside(folder) == {SECOND: b"SECOND"} and b"SECOND" not in shared(folder)


@pytest.mark.parametrize("has_ranges", [True, False])
def test_a_large_file_comes_in_a_series_of_ranges(hub, monkeypatch, has_ranges):
    monkeypatch.setattr(client, "MAX_RANGE_BYTES", 1_500_000)
    hub.has_ranges = has_ranges
    assert files_of(resolve(ID)) == NEEDED and hub.weights_sent() == len(NEEDED[FIRST] + NEEDED[SECOND])
    asked = [headers["Range"] for _, path, headers in hub.requests if path.startswith("/storage") and FIRST in path]
    series = ["bytes=0-1499999", "bytes=1500000-2999999", "bytes=3000000-3071999"]
    assert asked == (series if has_ranges else series[:1])


def test_a_repository_of_sha_256_is_downloaded_recognised_and_mended(hub, monkeypatch):
    monkeypatch.setattr(pull, "inspected", str)
    hub.commit, hub.git_hash = "ab" * 32, hashlib.sha256
    folder = resolve(ID)
    assert files_of(folder) == NEEDED and listing_of(folder).commit == hub.commit
    (folder / SECOND).write_bytes(b"sec")
    pull.pull(ID)
    assert files_of(folder) == NEEDED and remove(folder.parents[2], ID) and not set_aside(folder)
    hub.damaged = {"tokenizer.json"}
    with pytest.raises(ModelError, match="does not have the hash"):
        resolve(ID)


def test_an_embedding_model_that_was_cached_without_its_defaults_gets_them(hub):
    hub.repositories[ID] = files = NEEDED | {"modules.json": b"[]", "config_sentence_transformers.json": b"{  }"}
    (resolve(ID) / "config_sentence_transformers.json").unlink()
    assert files_of(resolve(ID)) == files

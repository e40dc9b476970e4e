"""What users type for a model, and what it comes to."""

from types import SimpleNamespace

import pytest

from mesh.cli.models.jobs import note_resolved
from mesh.client.spec import model_name
from mesh.errors import ModelError
from mesh.names.catalog import catalog
from mesh.names.entries import KnownModel
from mesh.names.forms import without_snapshots, words
from mesh.names.rules import ModelIndex
from mesh.weights.locate import shown

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
HUB = "https://huggingface.co"
COMMIT = "12fd25f77366fa6b3b4b768ec3050bf629380bac"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("llama-3-70b", "meta-llama/Meta-Llama-3-70B-Instruct"),
        ("Llama-3-70B-Instruct", "meta-llama/Meta-Llama-3-70B-Instruct"),
        ("Meta-Llama-3.1-8B-Instruct", "meta-llama/Llama-3.1-8B-Instruct"),
        ("llama3.1:latest", "meta-llama/Llama-3.1-8B-Instruct"),
        ("llama3.1:8b-instruct-fp16", "meta-llama/Llama-3.1-8B-Instruct"),
        ("llama3.1:8b-instruct-q4_K_M", "unsloth/Llama-3.1-8B-Instruct-GGUF:Q4_K_M"),
        ("smollm2:135m", SMOL),
        ("SmolLM2-135M-Instruct", SMOL),
        ("SmolLM2-135M-Instruct:q8_0", "bartowski/SmolLM2-135M-Instruct-GGUF:Q8_0"),
        ("Qwen3-30B-A3B", "Qwen/Qwen3-30B-A3B"),
        ("https://ollama.com/library/smollm2:135m", SMOL),
        (SMOL.lower(), SMOL),
        (f" {SMOL}/ ", SMOL),
        (f"{SMOL.upper()}@Branch", f"{SMOL}@Branch"),
        (f"hf.co/{SMOL}", SMOL),
        (f"hf.co/{SMOL}:latest", SMOL),
        (f"hf://{SMOL}", SMOL),
        (f"HTTPS://WWW.HuggingFace.co/{SMOL}/", SMOL),
        (f"{HUB}/{SMOL}?library=transformers#usage", SMOL),
        (f"{HUB}/{SMOL}.git", SMOL),
        (f"{HUB}/{SMOL}/discussions/3", SMOL),
        (f"{HUB}/{SMOL}/tree/main", SMOL),
        (f"{HUB}/{SMOL}/blob/main/config.json", SMOL),
        (f"{HUB}/{SMOL}/tree/{COMMIT}", f"{SMOL}@{COMMIT}"),
        (f"{HUB}/{SMOL}/tree/refs%2Fpr%2F7", f"{SMOL}@refs/pr/7"),
        (f"{HUB}/gpt2", "openai-community/gpt2"),
        ("hf.co/a/b-GGUF:Q4_K_M", "a/b-GGUF:Q4_K_M"),
        (f"{HUB}/a/b-GGUF/resolve/main/b.Q8_0.gguf?download=true", "a/b-GGUF/b.Q8_0.gguf"),
        (f"{HUB}/a/b-GGUF/blob/v2/Q8_0/b-00001-of-00002.gguf", "a/b-GGUF/Q8_0/b-00001-of-00002.gguf@v2"),
        (f"{HUB}/a/b-GGUF/tree/main/UD-Q4_K_XL", "a/b-GGUF:UD-Q4_K_XL"),
        (f"{HUB}/a/b-GGUF?show_file_info=b.gguf", "a/b-GGUF/b.gguf"),
        ("a/b-GGUF/b.gguf", "a/b-GGUF/b.gguf"),
        ("/models/llama3", "/models/llama3"),
    ],
)
def test_a_name_resolves_at_the_peer_with_or_without_the_client(typed, meant):
    assert ModelIndex().resolve(typed) == ModelIndex().resolve(model_name(typed)) == meant


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("smollm2", "name one of smollm2:135m, smollm2:360m, smollm2:1.7b"),
        ("deepseek-r1", "deepseek-r1:7b, .*deepseek-r1:671b"),
        ("smolm2", r"did you mean smollm2:135m or smollm2:360m or smollm2:1.7b\?"),
        ("qwn3", "did you mean qwen3:0.6b or "),
        ("mistrall", r"did you mean mistral\b"),
        ("lama3:70b", "did you mean llama3:70b"),
        ("xyzzy", "no model is called 'xyzzy': give .* such as bartowski/SmolLM2-135M-Instruct-GGUF:Q4_K_M"),
        (":::", "no model is called"),
        ("distilgpt2-q4_0", "OWNER/distilgpt2-GGUF:Q4_0"),
        (f"{HUB}/datasets/a/b", "not the page of a model"),
        (HUB, "not the page of a model"),
        ("https://example.org/a/b.gguf", "'example.org' is not the Hugging Face hub"),
    ],
)
def test_a_name_that_does_not_resolve_says_what_to_type(typed, said):
    with pytest.raises(ModelError, match=said):
        ModelIndex().resolve(model_name(typed))


def test_every_short_name_means_its_own_entry_alone():
    names = [name for entry in catalog() for name in entry.names]
    assert len({words(name) for name in names}) == len(names)
    assert all(ModelIndex().resolve(name) == entry.model for entry in catalog() for name in entry.names)


def test_an_alias_goes_first_and_may_stand_for_any_name():
    aliases = {"llama3": "smollm2:135m", "team/chat": "/srv/chat", "small": f"{HUB}/{SMOL}"}
    resolver = ModelIndex(aliases)
    assert [resolver.resolve(name) for name in ("Llama3", "team/chat", "small")] == [SMOL, "/srv/chat", SMOL]


def test_what_is_served_or_held_here_goes_before_a_download():
    folder = KnownModel("SmolLM2-135M-Instruct", "/models/SmolLM2-135M-Instruct", ("gpt-4o",))
    for resolver in (ModelIndex(served=[folder]), ModelIndex(held=[folder])):
        assert {resolver.resolve(name) for name in ("smollm2-135m-instruct", "smollm2:135m", "GPT-4o")} == {
            folder.target
        }
        assert resolver.resolve(SMOL) == SMOL


def test_two_models_of_one_name_are_listed_unless_the_letter_case_decides():
    held = [KnownModel(name, name) for name in ("a/tiny", "b/tiny", "c/Tiny")]
    with pytest.raises(ModelError, match=r"name one of a/tiny, b/tiny$"):
        ModelIndex(held=held).resolve("tiny")
    assert ModelIndex(held=held).resolve("Tiny") == "c/Tiny"


def test_another_site_adds_names_and_changes_none_of_the_catalog():
    resolver = ModelIndex(remote=[KnownModel(name, name) for name in ("other/llama-3-70b", "other/Parrot")])
    assert resolver.resolve("parrot") == resolver.resolve("OTHER/parrot") == "other/Parrot"
    assert resolver.resolve("llama-3-70b") == "meta-llama/Meta-Llama-3-70B-Instruct"


def test_a_url_of_the_configured_mirror_is_one_of_the_hub():
    assert ModelIndex(endpoint="http://mirror.test/hf/").resolve("http://mirror.test/hf/a/b/tree/main") == "a/b"


def test_a_snapshot_of_the_hubs_cache_is_called_by_its_id():
    folder = f"/home/ada/.cache/huggingface/hub/models--{SMOL.replace('/', '--')}/snapshots/{COMMIT}"
    assert shown(folder) == SMOL
    assert (
        without_snapshots(f"{folder}: no decoder ({folder}/config.json)") == f"{SMOL}: no decoder ({SMOL}/config.json)"
    )


def test_a_served_model_is_one_candidate_and_not_also_its_short_name():
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    with pytest.raises(ModelError, match=rf"name one of {name}, smollm2:360m, smollm2:1\.7b$"):
        ModelIndex(served=[KnownModel(name, name)]).resolve("smollm2")


@pytest.mark.parametrize("where", ["served", "held", "remote"])
def test_a_members_model_does_not_take_the_name_of_a_model_that_the_group_has(where):
    theirs = [KnownModel("smollm2:135m", "smollm2:135m")]
    assert ModelIndex(trusted=theirs, **{where: [KnownModel(SMOL, SMOL)]}).resolve("smollm2:135m") == SMOL


def test_a_user_is_told_when_a_name_of_the_catalog_means_a_sites_own_model(capsys):
    note_resolved("smollm2:135m", SimpleNamespace(model="smollm2:135m"))
    assert SMOL in capsys.readouterr().err


@pytest.mark.parametrize("place", ["held", "trusted"])
@pytest.mark.parametrize("typed", ["coder++", "coder++.gguf"])
def test_a_listed_name_precedes_a_served_model_of_the_same_words(place, typed):
    served, listed = KnownModel("coder.gguf", "coder.gguf"), KnownModel("coder++", "coder++.gguf")
    assert ModelIndex(served=[served], **{place: [listed]}).resolve(typed) == "coder++.gguf"

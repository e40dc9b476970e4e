"""A GGUF model with an mmproj beside it gives llama-server's logits for images, whole and in stages."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from benchmarks.families.tiny_gguf import save
from mesh.cli.models.chat_images import parts_of
from mesh.frontend.prompts import prepare
from mesh.models.blocks.former import former_manifest
from mesh.models.gguf_names import projector_for
from mesh.models.gguf_parts import projector_of
from mesh.models.text.tokenizer import Text
from mesh.protocol.images import chunk_end, read_images
from mesh.protocol.options import generate_request
from mesh.weights.ranges import wanted
from mesh.weights.scan import scan
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.inspect import inspect_model
from tests.support.worker import llama_server, tiny_files
from tests.support.worker.ggml_chains import FIRST_TOKEN, distance, load, through
from tests.support.worker.tiny_files import chat, picture

FILES = [picture(1), picture(2, 24, 60)]
MESSAGES = chat("Compare ", FILES[0], " with ", FILES[1], ", please.")
#: float16 in llama.cpp's attention rounds differently in batches of other sizes.
CLOSE = 0.02


@pytest.mark.parametrize(
    ("architecture", "kind"),
    [
        pytest.param("qwen3vl", "qwen3vl_merger", id="M-RoPE and DeepStack"),
        pytest.param("qwen35", "qwen3vl_merger", id="M-RoPE and recurrent layers"),
        pytest.param("gemma3", "gemma3", id="rows that see each other"),
        pytest.param("gemma4", "gemma3", id="inputs for each layer"),
        pytest.param("llama", "idefics3", id="tiles"),
    ],
)
@pytest.mark.in_ci(rows=3)
def test_images_give_llama_servers_logits_in_any_chunks_and_stages(tmp_path, architecture, kind):
    model = tiny_files.decoder(tmp_path / "m.gguf", architecture)
    projector = tiny_files.projector(tmp_path / "mmproj-m.gguf", kind, deepstack=architecture == "qwen3vl")
    calls = [("chat_completions", {"messages": MESSAGES, **FIRST_TOKEN})]
    (expected,) = llama_server.answers(model, calls, projector=projector)
    found = inspect_model(str(model), tmp_path / "cache")
    assert found["spec"]["vision_elements"], found["spec"]["no_vision"]
    prompt = prepare(Text.load(found["tokenizer"]), generate_request("", MESSAGES, {}), 512)
    tokens = prompt["tokens"]
    images = tuple(each._replace(data=file) for each, file in zip(read_images(prompt["images"]), FILES, strict=True))
    assert len(tokens) == expected["usage"]["prompt_tokens"]
    for cuts, chunk in (((0, 5), 512), (found["spec"]["group_starts"] or range(6), 13)):
        stages, start = load(found["path"], cuts, images=True), 0
        while start < len(tokens):
            end = chunk_end(images, start, min(start + chunk, len(tokens)))
            parts = [BatchSlice(2, start, 1), BatchSlice(1, start, end - start, 1, images=images)][bool(start) :]
            logits, start = through(stages, parts, [5] * (not start) + tokens[start:end]), end
        assert distance(logits[0], expected) < CLOSE
        if architecture != "qwen35":  # which goes back only to snapshots
            start = images[0].end + 2
            for stage in stages:
                stage.fork(3, 1, start, max_len=512, move=False)
            logits = through(stages, [BatchSlice(3, start, len(tokens) - start, 1, images=images)], tokens[start:])
            assert distance(logits[0], expected) < CLOSE
        for stage in stages:
            stage.close()


def test_a_model_serves_text_beside_a_projector_that_does_not_fit(tmp_path):
    model = tiny_files.decoder(tmp_path / "m.gguf")
    projector = tiny_files.projector(tmp_path / "mmproj-F16.gguf", "gemma3", hidden=32)
    spec = inspect_model(str(model), tmp_path / "cache")["spec"]
    assert not spec["vision_elements"] and "mismatch between text model (n_embd = 64)" in spec["no_vision"]
    projector.write_bytes(b"half a download")
    assert inspect_model(str(model), tmp_path / "cache")["spec"]["no_vision"] == "mmproj-F16.gguf is not a GGUF file"


def test_only_a_first_stage_that_takes_images_fetches_the_projector_and_the_former_root_stays(tmp_path):
    def manifest():
        return scan(Path(inspect_model(str(model), tmp_path / "cache")["path"]), "m")

    model = tiny_files.decoder(tmp_path / "m.gguf")
    before = manifest()
    with tiny_files.projector(tmp_path / "mmproj-m.gguf", "gemma3").open("ab") as file:
        file.write(bytes(1 << 20))  # a block beyond the header's
    seeing = manifest()
    assert former_manifest(seeing).root == before.root != seeing.root
    first, last = (layers_of("m", *span, stage=at, stages=2) for at, span in enumerate(((0, 2), (2, 5))))
    parts = (replace(first, images=True), replace(last, images=True), first)
    assert [seeing.firsts[2] - 1 in wanted(seeing, part) for part in parts] == [True, False, False]


@pytest.mark.parametrize(
    ("model", "others", "expected"),
    [
        ("gemma-3-Q4_K_M", "gemma-3-Q8_0 mmproj-BF16 mmproj-F16 mmproj-F32", "mmproj-F16"),
        ("Q8_0/big-Q8_0-00001-of-00002", "big-UD-IQ1_S mmproj-model-f16", "mmproj-model-f16"),
        ("Qwen-VL-Q4_K_M", "Qwen-Q4_K_M mmproj-Qwen-VL-Q8_0", "mmproj-Qwen-VL-Q8_0"),
        ("Qwen-Q4_K_M", "Qwen-VL-Q4_K_M mmproj-Qwen-VL-Q8_0", ""),
        ("llava:7b", "llava:7b.mmproj llava:13b llava:13b.mmproj", "llava:7b.mmproj"),
        ("a", "b mmproj-F16", ""),
        ("a/m", "b/m b/mmproj-F16", ""),
        ("mtp-m-Q8_0", "m-Q8_0 mmproj-F16", ""),
    ],
)
def test_a_projector_belongs_to_the_model_of_its_name_or_to_the_only_one(model, others, expected):
    paths = [f"{each}.gguf" for each in (model, *others.split())]
    assert projector_for(paths[0], paths).removesuffix(".gguf") == expected


def test_among_several_models_a_projector_without_a_name_belongs_to_the_one_in_its_header(tmp_path):
    models = [tmp_path / f"{name}-Q4_K_M.gguf" for name in ("Qwen2.5-VL-7B-Instruct", "Qwen2.5-7B-Instruct")]
    for file in (*models, tmp_path / "mmproj-BF16.gguf"):
        file.touch()
    settings = {"general.architecture": "clip", "general.name": "Qwen2.5 VL 7B Instruct"}
    save(tmp_path / "mmproj-F16.gguf", settings, {"v.post_ln.weight": np.ones(4, np.float32)})
    assert list(map(projector_of, models)) == [tmp_path / "mmproj-F16.gguf", None]


def test_a_message_has_the_images_whose_paths_it_names(tmp_path):
    (photo := tmp_path / "my photo.JPG").touch()
    image, escaped = {"type": "image", "image": photo}, str(photo).replace(" ", "\\ ")
    texts = [{"type": "text", "text": each} for each in ("Is ", " like missing.png or ", "?")]
    assert parts_of(f"Is '{photo}' like missing.png or {escaped}?") == [texts[0], image, texts[1], image, texts[2]]

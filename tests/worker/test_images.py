"""Prompts with images give transformers' tokens and logits: in chunks, over stages and shards, and after a loss."""

from dataclasses import replace
from functools import cache
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
import transformers
from transformers.image_processing_backends import PilBackend
from transformers.models.gemma4.image_processing_pil_gemma4 import get_aspect_ratio_preserving_size

from mesh.errors import RequestError
from mesh.frontend.prompts import prepare
from mesh.models.text.tokenizer import Text
from mesh.models.vision.families import FAMILIES
from mesh.protocol.content import image_files
from mesh.protocol.images import chunk_end
from mesh.protocol.options import generate_request
from mesh.weights.ranges import spans
from mesh.weights.scan import scan
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.pytorch.vision.encoder import VisionEncoder
from mesh.worker.inspect import inspect_model
from mesh.worker.loading import load_stage
from tests.support.vision_models import LAYERS, MODELS, VOCAB, generated, picture, user, write_model
from tests.support.worker.ring_fakes import Cast, Seat, argmax
from tests.support.worker.small_models import Ring, shards, whole
from topology import ModelSpec

CAT, DOG, TALL = picture(1), picture(2), picture(3, 21, 64, "JPEG")
CHAT = [user("Compare", CAT, "with", TALL, "please")]
COUNT = 10
#: One of each way to take images.
KINDS = ["qwen3_vl", "gemma3", "smolvlm"]


def long(*values):
    """Cases that only `make long` runs."""
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """By name, a model's folder, and a function from a chat to its prompt here and to transformers' answer."""

    @cache
    def built(name):
        folder = tmp_path_factory.mktemp("vision")
        model, text = write_model(name, folder), Text.load(folder)

        def ask(messages):
            request = generate_request("job", messages, {})
            prompt = prepare(text, request, 1024)
            images = tuple(
                it._replace(data=file) for it, file in zip(prompt["images"], image_files(request), strict=True)
            )
            ids, tokens, logits = generated(name, model, messages, COUNT)
            assert prompt["tokens"] == ids
            return SimpleNamespace(prompt=ids, images=images, tokens=tokens, logits=logits)

        return folder, ask

    return built


def stages(folder, *cuts):
    bounds = [0, *cuts, LAYERS]
    a = whole(folder, context=512, requests=4, kv_heads=(0, 2), columns=(0, 96), images=True, stages=len(cuts) + 1)
    return [
        a.changed(stage=stage, start=start, end=end, vocabulary=(0, VOCAB * (end == LAYERS)))
        for stage, (start, end) in enumerate(pairwise(bounds))
    ]


def logits_of(ring, answers, chunk):
    """Prefill each prompt in chunks, then decode all together. Returns [prompts, COUNT, vocabulary]."""
    first = []
    for seq_id, it in enumerate(answers):
        start = 0
        while start < len(it.prompt):
            end = chunk_end(it.images, start, min(start + chunk, len(it.prompt)))
            part = BatchSlice(seq_id, start, end - start, int(end == len(it.prompt)), images=it.images)
            output, start = ring.turn([part], it.prompt[start:end]), end
        first.append(output.logits[0])
    found = [np.stack(first)]
    for index in range(COUNT - 1):
        parts = [
            BatchSlice(seq_id, len(it.prompt) + index, 1, 1, images=it.images) for seq_id, it in enumerate(answers)
        ]
        found.append(ring.turn(parts, [it.tokens[index] for it in answers]).logits)
    return np.stack(found, 1)


@pytest.mark.parametrize("name", [*KINDS, *long(*(name for name in MODELS if name not in KINDS))])
def test_stages_give_the_logits_of_transformers_in_chunks_and_batches(models, name):
    folder, ask = models(name)
    answers = [ask(CHAT), ask([user("No image")]), ask([user(DOG, "What is it?")])]
    ring = Ring([[a] for a in stages(folder, *(() if "per_layer" in name else (1, 2)))])
    np.testing.assert_allclose(logits_of(ring, answers, 7), [it.logits for it in answers], atol=5e-4)


@pytest.mark.parametrize("name", ["qwen3_vl_moe", *long("gemma3", "smolvlm")])
def test_shards_give_the_logits_of_transformers(models, name):
    folder, ask = models(name)
    cut = {"cuts": [0, 1, 2], "columns": [0, 8, 32 if "moe" in name else 96], "vocabulary": [0, 100, VOCAB]}
    ring, answer = Ring([shards(a, **cut) for a in stages(folder, 2)]), ask(CHAT)
    np.testing.assert_allclose(logits_of(ring, [answer], 16)[0], answer.logits, atol=5e-4)
    encoders = [stage._images.encoder is not None for each in ring.stages for stage in each]
    assert encoders == [True, False, False, False]


def test_a_step_that_cuts_a_bidirectional_image_is_refused(models):
    folder, ask = models("gemma3")
    answer = ask(CHAT)
    count = answer.images[0].start + 3
    with pytest.raises(RequestError, match="only a part of the image"):
        Ring([stages(folder)]).turn([BatchSlice(1, 0, count, images=answer.images)], answer.prompt[:count])


@pytest.fixture
def workers(monkeypatch):
    """Makes rings of real step loops and backends. `workers.encoded` lists the files that they encode."""
    casts, encode = [], VisionEncoder.encode

    def make(parts):
        cast = Cast([1] * len(parts))
        cast.seats = [Seat(replace(a, epoch=cast.epoch), sample=argmax) for a in parts]
        cast.connect()
        casts.append(cast)
        return cast

    make.encoded = []
    monkeypatch.setattr("tests.support.worker.ring_fakes.VOCAB", VOCAB)
    monkeypatch.setattr(Seat, "_load", lambda self, *args: load_stage(*args))
    monkeypatch.setattr(VisionEncoder, "encode", lambda self, file: make.encoded.append(file) or encode(self, file))
    monkeypatch.setattr("mesh.worker.ring.scheduling.chunks.FIRST_CHUNK", 16)
    yield make
    for cast in casts:
        cast.close()


def start(cast, answer, request="r", done=()):
    cast.start(answer.prompt, COUNT, request=request, done=done, images=answer.images, undrafted=True).check()


@pytest.mark.parametrize("name", [*KINDS, *long("qwen3_5")])
def test_a_cached_prefix_is_reused_as_far_as_its_images_are_the_same(models, workers, name):
    folder, ask = models(name)
    cast = workers(stages(folder, 2))
    chats = [[user("Look", CAT, "one")], [user("Look", DOG, "one")], [user("Look", DOG, "two", CAT)]]
    answers = list(map(ask, chats))
    assert answers[0].prompt == answers[1].prompt
    assert answers[0].tokens != answers[1].tokens
    for number, answer in enumerate(answers):
        start(cast, answer, f"r{number}")
        assert cast.finish(f"r{number}") == answer.tokens
    if name != "qwen3_5":  # a recurrent model goes back to a snapshot, which may lie before the image
        assert workers.encoded == [CAT, DOG, CAT]


def test_requests_that_arrive_together_share_only_equal_images(models, workers):
    folder, ask = models("qwen3_vl")
    cast = workers(stages(folder, 2))
    answers = [ask([user("Look at it closely", file, "and say")]) for file in (CAT, DOG, CAT)]
    for number, answer in enumerate(answers):
        start(cast, answer, f"r{number}")
    assert [cast.finish(f"r{number}") for number in range(3)] == [it.tokens for it in answers]
    assert sorted(workers.encoded) == sorted([CAT, DOG])


@pytest.mark.parametrize("how", ["standby", *long("replaced", "neighbour")])
@pytest.mark.parametrize("lost", [0, *long(1)])
@pytest.mark.parametrize("name", [*KINDS, *long("qwen3_5")])
def test_an_answer_goes_on_exactly_after_a_loss(models, workers, name, lost, how):
    folder, ask = models(name)
    cast, answer = workers(stages(folder, 1, 2)), ask(CHAT)
    standby = cast.stand_by(lost) if how == "standby" else None
    start(cast, answer)
    cast.until(lambda: len(cast.last.tokens()) >= 3)
    done = [event.token for event in cast.last.tokens()]
    for _ in range(20 if standby else 0):  # it catches up while the ring stands still
        cast.first.loop._ring.feed_standbys()
        standby.loop.tick()
    if how == "neighbour":
        cast.share_out(lost, lost + 1)
    else:
        cast.lose(lost, standby)
    cast.standbys, cast.epoch, before = [], (2, "owner"), len(workers.encoded)
    cast.last.events.clear()
    (resumed,) = cast.connect({"r": answer.prompt + done})
    start(cast, answer, done=done)
    assert done + cast.finish() == answer.tokens
    assert len(workers.encoded) - before == (2 if lost == 0 and standby is None else 0)
    assert standby is None or resumed.starts[lost] >= answer.images[-1].end


def test_a_preempted_request_encodes_its_image_again(models, workers, monkeypatch):
    monkeypatch.setattr("mesh.protocol.admission.HEADROOM", 0)
    folder, ask = models("gemma3")
    answers = [ask([user(text, file)]) for text, file in (("a", CAT), ("b", DOG))]
    cast = workers([replace(a, context=len(answers[0].prompt) * 2 + COUNT, requests=1) for a in stages(folder, 2)])
    for number, answer in enumerate(answers):
        start(cast, answer, f"r{number}")
    assert [cast.finish(f"r{number}") for number in range(2)] == [it.tokens for it in answers]
    assert (workers.encoded.count(CAT), workers.encoded.count(DOG)) == (1, 2)


def test_a_ring_without_an_encoder_refuses_an_image(models, workers):
    folder, ask = models("smolvlm")
    cast = workers([replace(a, images=False) for a in stages(folder)])
    with pytest.raises(RequestError, match="runs no vision encoder"):
        start(cast, ask(CHAT))


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("qwen2_vl", {"min_pixels": 3136, "max_pixels": 1003520}),
        ("gemma4", {}),
        ("smolvlm", {"size": {"longest_edge": 2048}, "max_image_size": {"longest_edge": 512}}),
        ("smolvlm", {"size": {"longest_edge": 1000}, "max_image_size": {"longest_edge": 384}}),
    ],
)
def test_an_image_of_any_size_has_as_many_rows_as_transformers_gives_it(name, settings, monkeypatch):
    def blank(height, width):
        return np.broadcast_to(0, (3, height, width))

    monkeypatch.setattr(PilBackend, "resize", lambda self, image, size, **options: blank(size.height, size.width))
    family = FAMILIES[name]({**MODELS[name][0], "model_type": name}, settings)
    processor = getattr(transformers, family.processor_class)(**family.options)
    sizes = np.exp(np.random.default_rng(0).uniform(3, 8.2, (300, 2))).astype(int).tolist()
    for height, width in (*sizes, (1, 1), (14, 42), (512, 512), (1080, 1920), (1, 199)):
        found = family.tokens(height, width)
        if name == "gemma4":
            down, across = get_aspect_ratio_preserving_size(height, width, 16, 280 * 9, 3)
            assert found.rows == down * across // 48**2
        elif name == "smolvlm":
            image = processor.resize(blank(height=height, width=width), processor.size)
            image = processor.resize_for_vision_encoder(image, settings["max_image_size"]["longest_edge"])
            tiles, down, across = processor.split_images(image, settings["max_image_size"])
            assert (found.tiles, f"<row_{down}_col_{across}>" in found.text) == (len(tiles), True)
        else:
            assert 4 * found.rows == processor.get_number_of_image_patches(height, width)


@pytest.mark.parametrize("name", KINDS)
def test_the_encoder_is_planned_and_sent_to_the_first_stage_alone(models, name, tmp_path):
    folder, _ = models(name)
    spec = ModelSpec.from_dict(inspect_model(str(folder), tmp_path)["spec"])
    first, last = stages(folder, 2)
    assert 0 < load_stage(first, None, lambda *_: None)._images.encoder.nbytes < spec.vision_bytes
    manifest = scan(folder, name)
    tower = {(it.file, it.offset, it.offset + it.size) for it in manifest.tensors if "vis" in it.name}
    assert tower <= set(spans(manifest, first))
    assert tower.isdisjoint(spans(manifest, last))
    assert "preprocessor_config.json" in manifest.numbers


@pytest.mark.long
@pytest.mark.parametrize("changes", [{"dtype": "bfloat16"}, {"code": "int8", "code_in": "int8"}], ids=["bf16", "int8"])
@pytest.mark.parametrize("name", KINDS)
def test_narrow_numbers_stay_close_to_the_logits_of_transformers(models, name, changes):
    folder, ask = models(name)
    ring, answer = Ring([[a.changed(**changes)] for a in stages(folder, 1)]), ask(CHAT)
    assert np.corrcoef(logits_of(ring, [answer], 64).ravel(), answer.logits.ravel())[0, 1] > 0.99

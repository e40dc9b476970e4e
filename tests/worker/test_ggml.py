"""llama.cpp as a backend: what is its own beside the contract."""

import json
import subprocess
import sys

import gguf
import numpy as np
import pytest

from benchmarks.families.tiny import write
from mesh.errors import ModelError
from mesh.models.files import read_config
from mesh.models.gguf_header import read_header
from mesh.models.gguf_parts import parts
from mesh.protocol.assignment import assignments
from mesh.protocol.stage_changes import extends
from mesh.worker.activation_quantisation import to_bfloat16
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.extended_stage import extend
from mesh.worker.backends.ggml.checkpoint_spec import checkpoint_spec
from mesh.worker.backends.ggml.files.checkpoint import Checkpoint
from mesh.worker.backends.ggml.files.slices import GGUFModel, cut
from mesh.worker.backends.ggml.sizes import formats
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.inspect import _spec
from mesh.worker.loader.source import open_model
from mesh.worker.loading import load_stage
from tests.support.worker.gguf_files import FAMILIES, rope_factors, write_gguf
from tests.support.worker.greedy_records import GGUF_GOLDEN
from tests.support.worker.small_models import GGUF, LLAMA3, REAL, build, whole, whole_real
from topology import Device, Link, ModelSpec, Site, Snapshot, partition
from topology.constraints import CODES
from topology.snapshot import Decoding

#: Of its larger models: other rotations for layers that see a window.
GEMMA3 = {
    "full_attention": {"rope_type": "linear", "factor": 8.0, "rope_theta": 1e6},
    "sliding_attention": {"rope_type": "default", "rope_theta": 10000.0},
}
needs_model = pytest.mark.skipif(not REAL.is_dir(), reason="run scripts/fetch_small_model.py first")


def _logits(stages, tokens):
    states = None
    for stage in stages:
        output = stage.forward([BatchSlice(1, 0, len(tokens), len(tokens))], tokens=tokens, states=states)
        states = output.states
        stage.close()
    return output.logits


@needs_model
def test_a_slice_is_a_gguf_file_with_the_blocks_of_the_original(tmp_path):
    model = GGUFModel(parts(GGUF), "")
    held = cut(model, whole_real(model=str(GGUF), stage=1, stages=3, start=7, end=9))
    path = tmp_path / "slice.gguf"
    with path.open("wb") as file:
        for start in range(0, held.stream.size, 1_000_003):
            chunk = bytearray(min(1_000_003, held.stream.size - start))
            held.stream.read(start, memoryview(chunk))
            file.write(chunk)
    found, original = gguf.GGUFReader(path), read_header(GGUF).tensors["blk.8.ffn_up.weight"]
    assert found.fields["llama.block_count"].contents() == 30
    assert not next(each for each in found.tensors if each.name == "blk.9.ffn_up.weight").data.any()
    tensor = next(each for each in found.tensors if each.name == "blk.8.ffn_up.weight")
    assert tensor.tensor_type == gguf.GGMLQuantizationType.Q4_1
    with GGUF.open("rb") as file:
        file.seek(original.offset)
        assert tensor.data.tobytes() == file.read(original.nbytes)
    assert held.weight_bytes < 5_000_000


@needs_model
def test_a_quantised_file_is_served_as_it_is():
    """Its bytes and no more. Kernels of quantised weights round activations too, so single tokens may differ."""
    stage = GgmlStage.load(whole_real(model=str(GGUF)))
    assert stage.numeric_class == "ggml q4_1"
    assert stage.weight_bytes < GGUF.stat().st_size
    case = json.loads(GGUF_GOLDEN.read_text())[3]
    text = case["prompt"] + case["tokens"][:32]
    output = stage.forward([BatchSlice(1, 0, len(text), 33)], tokens=text)
    same = output.logits.argmax(1)[:-1] == case["tokens"][:32]
    assert same.mean() > 0.8
    stage.close()


@needs_model
def test_a_worker_takes_little_beside_weights_and_cache():
    """And it needs no torch."""
    script = (
        "import json, sys, psutil\n"
        "from mesh.protocol.assignment import Assignment\n"
        "from mesh.worker.backends.contract import BatchSlice\n"
        "from mesh.worker.backends.ggml.stage import GgmlStage\n"
        "stage = GgmlStage.load(Assignment.from_dict(json.loads(sys.argv[1])))\n"
        "stage.forward([BatchSlice(1, 0, 256, 1)], tokens=[100] * 256)\n"
        "assert 'torch' not in sys.modules\n"
        "print(psutil.Process().memory_full_info().uss - stage.weight_bytes - stage.kv_bytes)\n"
    )
    assignment = json.dumps(whole_real(model=str(GGUF)).to_dict())
    command = [sys.executable, "-c", script, assignment]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=120)
    assert int(done.stdout) < 150_000_000


@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("llama 3 rotary, tied", {}),
        ("llama with biases", {}),
        ("mistral sliding", {"sliding_window": None}),
        ("qwen2", {}),
        ("qwen3", {}),
        ("gemma", {}),
        ("gemma2", {}),
        ("gemma3", {"rope_parameters": GEMMA3}),
    ],
)
def test_a_checkpoint_gives_the_logits_of_transformers(tmp_path, family, changes):
    model = build(family, **changes)
    model.save_pretrained(tmp_path)
    _check_logits(model, tmp_path)
    _check_spec(tmp_path)


@pytest.mark.parametrize("family", ["mixtral", "olmo2", "phi3", "qwen2_moe", "qwen3_moe"])
def test_experts_and_fused_matrices_are_where_llama_cpp_wants_them(tmp_path, family):
    _check_logits(write(family, tmp_path), tmp_path)
    _check_spec(tmp_path)


def _check_spec(folder):
    """A site without PyTorch plans the checkpoint as one with it does."""
    assert checkpoint_spec(folder, read_config(folder)) == _spec(open_model(str(folder)), folder)


@pytest.mark.parametrize("change", [{"intermediate_size": 8}, {"num_key_value_heads": 1}, {"hidden_size": 8}])
def test_a_checkpoint_that_does_not_fit_its_config_is_refused_without_pytorch(tmp_path, change):
    build("qwen2").save_pretrained(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(read_config(tmp_path) | change))
    with pytest.raises(ModelError, match=str(tmp_path)):
        checkpoint_spec(tmp_path, read_config(tmp_path))


@pytest.mark.parametrize("family", FAMILIES)
def test_a_gguf_file_gives_the_logits_of_transformers(tmp_path, family):
    model = build(FAMILIES[family])
    factors = {"rope_freqs.weight": rope_factors(LLAMA3, 8)} if family == "llama" else {}
    _check_logits(model, write_gguf(tmp_path / "model.gguf", family, model=model, tensors=factors))


def _check_logits(model, path):
    import torch

    tokens = list(range(5, 25))
    with torch.no_grad():
        expected = model(torch.tensor([tokens])).logits[0].numpy()
    cuts = [(0, 4)], [(0, 1), (1, 4)]
    for stages in cuts:
        loaded = [
            GgmlStage.load(whole(path, stage=place, stages=len(stages), start=start, end=end))
            for place, (start, end) in enumerate(stages)
        ]
        # Keys and values are kept in float16.
        np.testing.assert_allclose(_logits(loaded, tokens), expected, rtol=0, atol=1e-2 * np.abs(expected).max())


def test_a_worker_loads_with_the_backend_that_its_assignment_names(tmp_path):
    path, stage = write_gguf(tmp_path / "tiny.gguf"), None
    for backend, kind in (("ggml", GgmlStage), ("pytorch", StageModel), ("ggml", GgmlStage), ("", StageModel)):
        stage = load_stage(whole(path, backend=backend), stage, lambda done, total: None)
        assert isinstance(stage, kind)
    stage.close()


def test_states_travel_in_narrow_dtypes_too(tmp_path):
    path = write_gguf(tmp_path / "tiny.gguf", "qwen3")
    exact = None
    for wire in ("float32", "float16", "bfloat16"):
        cut_ = [
            GgmlStage.load(whole(path, stage=stage, stages=2, start=2 * stage, end=2 * stage + 2, wire_dtype=wire))
            for stage in range(2)
        ]
        found = _logits(cut_, [5, 6, 7])
        exact = found if exact is None else exact
        np.testing.assert_allclose(found, exact, rtol=0, atol=0.1 * np.abs(exact).max())


@pytest.mark.parametrize("code", CODES)
@pytest.mark.parametrize("heir", [0, 1])
def test_a_stage_that_takes_over_its_neighbour_keeps_the_encoding_of_their_cut(tmp_path, heir, code):
    alone = whole(write_gguf(tmp_path / "tiny.gguf"), backend="ggml")
    halves = [
        alone.changed(stages=2, end=2, code=code),
        alone.changed(stage=1, stages=2, start=2, code_in=code),
    ]
    before = halves[heir]
    assert extends(before, alone) and not extends(before, before.changed(code="", code_in=""))
    grown = extend(GgmlStage.load(before), before, alone, load_stage, lambda done, total: None)
    expected = _logits(map(GgmlStage.load, halves), [5, 6, 7])
    assert np.array_equal(_logits([grown], [5, 6, 7]), expected)
    assert not np.array_equal(_logits([GgmlStage.load(alone)], [5, 6, 7]), expected)


def test_bfloat16_is_rounded_as_torch_does():
    import torch

    values = np.array([1.0, 1.00390625, 1.01171875, -3.3e38, 1e-40, np.inf, -np.inf, np.nan], np.float32)
    expected = torch.from_numpy(values).to(torch.bfloat16).view(torch.uint16).numpy()
    assert to_bfloat16(values)[:-1].tolist() == expected[:-1].tolist()
    assert np.isnan((to_bfloat16(values[-1:]).astype(np.uint32) << 16).view(np.float32)[0])


def test_an_architecture_that_generates_no_text_is_refused_by_name(tmp_path):
    path = write_gguf(tmp_path / "tiny.gguf")
    model = GGUFModel(parts(path), "")
    model.settings["general.architecture"] = "bert"
    with pytest.raises(ModelError, match="architecture bert is an encoder"):
        cut(model, whole(path))


@pytest.mark.parametrize("key", ["block_count", "embedding_length", "attention.head_count", "attention.head_count_kv"])
@pytest.mark.parametrize("value", [0, 1 << 31, "many"])
def test_sizes_that_cannot_be_are_named_before_llama_cpp_sees_them(tmp_path, key, value):
    path = write_gguf(tmp_path / "tiny.gguf", keys={f"{{arch}}.{key}": value})
    with pytest.raises(ModelError, match=rf"llama.{key} is .*, not a whole number above 0"):
        GgmlStage.load(whole(path))


def test_a_file_that_llama_cpp_refuses_is_refused_with_its_own_words(tmp_path):
    path = write_gguf(tmp_path / "tiny.gguf", drop=("blk.2.ffn_up.weight",))
    with pytest.raises(ModelError, match=r"llama.cpp does not take .*tiny.gguf: .*blk.2.ffn_up.weight"):
        GgmlStage.load(whole(path))


def test_a_format_that_does_not_fit_the_rows_is_refused(tmp_path):
    path = write_gguf(tmp_path / "tiny.gguf")  # rows of 48 elements
    with pytest.raises(ModelError, match="cannot be stored as q8_0"):
        GgmlStage.load(whole(path, format="q8_0"))


def test_memory_that_a_cache_cannot_get_is_an_error_of_the_stage_and_the_process_lives(tmp_path):
    script = (
        "import json, resource, sys\n"
        "from mesh.protocol.assignment import Assignment\n"
        "from mesh.worker.backends.ggml.stage import GgmlStage\n"
        "resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))\n"
        "for assignment in map(Assignment.from_dict, json.loads(sys.argv[1])):\n"
        "    try:\n"
        "        GgmlStage.load(assignment).close()\n"
        "        print('loaded')\n"
        "    except MemoryError as error:\n"
        "        print(error)\n"
    )
    build("qwen2").save_pretrained(tmp_path)
    assignments = json.dumps([whole(tmp_path, context=context).to_dict() for context in (1 << 24, 64)])
    command = [sys.executable, "-c", script, assignments]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=120)
    refused, loaded = done.stdout.splitlines()
    assert refused.startswith(f"a KV cache of {1 << 24} positions: ") and loaded == "loaded"


@needs_model
@pytest.mark.parametrize("path", [GGUF, REAL], ids=["gguf", "safetensors"])
def test_a_plan_grants_what_a_stage_takes(path):
    """To the byte."""
    headers = parts(path) if path.is_file() else []
    settings = headers[0].fields if headers else read_config(path)
    found, why = formats(settings, headers, path)
    model = ModelSpec("smol", 30, 576, 9, 3, 64, 1536, 49152, True, "bfloat16", 8192, formats=found)
    assert not why and len(found) == 4 + len(headers)
    cpu = Device("cpu0", "cpu", "", 2**30, 2**30, {"float32": 1e9}, 1e9, decoding={"ggml q8_0": Decoding(0, 0, 1e10)})
    sites = tuple(Site(name, "", (cpu,)) for name in "ab")
    links = (Link("a", "b", 0.01), Link("b", "a", 0.01))
    plan = partition(Snapshot(sites, links), model, {"backend": "ggml", "stages": 2, "context": 256})
    for a in assignments(plan, job="", epoch=(0, ""), model=str(path)).values():
        source = GGUFModel(headers, a.format) if headers else Checkpoint(path, a.format)
        held, form = cut(source, a), model.format(plan.shards[0].held)
        expected = (a.end - a.start) * form.layer_bytes + form.embedding_bytes + form.stage_bytes
        assert held.weight_bytes == expected
        assert held.weight_bytes + 256 * held.cache_width * 2 < a.memory_bytes
        source.close()


@needs_model
def test_logits_that_may_stay_in_the_library_are_not_copied_and_last_until_the_next_step():
    stage, parts = GgmlStage.load(whole_real(model=str(GGUF))), [BatchSlice(1, 0, 3, 2)]
    copied = stage.forward(parts, tokens=[5, 6, 7]).logits
    lent = stage.forward(parts, tokens=[5, 6, 7], on_device=True).logits
    stage._context.defragment()
    stage.drop(1)
    assert copied.flags.owndata and not lent.flags.owndata
    assert np.array_equal(lent, copied)
    stage.close()

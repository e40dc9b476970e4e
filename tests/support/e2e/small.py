"""A model so small that loading it costs nothing, and eyes on what a peer holds: processes, descriptors, answers.

The weights are random: what counts here is that a stream says the same whatever happens around it. Tokens are sampled
with a seed, since a random model's greedy text soon repeats itself and would hide a lost token. Another plan adds in
another order, so its logits differ in the last bits: `steady` makes sure that no sampled token hangs on those.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time

import gguf
import numpy
import psutil
from safetensors.numpy import save_file

from mesh.sampling import SamplingParams
from mesh.worker.ring.sampling import sample
from simulations.processes import MESH

LAYERS, HIDDEN, COLUMNS, VOCAB = 6, 48, 96, 49152
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "dtype": "float32",
    "vocab_size": VOCAB,
    "hidden_size": HIDDEN,
    "intermediate_size": COLUMNS,
    "num_hidden_layers": LAYERS,
    "num_attention_heads": 3,
    "num_key_value_heads": 3,
    "head_dim": 16,
    "hidden_act": "silu",
    "max_position_embeddings": 2048,
    "rms_norm_eps": 1e-5,
    "rope_parameters": {"rope_theta": 10000.0, "rope_type": "default"},
    "tie_word_embeddings": True,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
#: One line to the user, with its exit code, and nothing else.
ERROR_LINE = re.compile(r"error: [^\n]+\n")
COMMAND_S = 60.0
#: By how much a logit may be wrong without another token, at least: a hundred times what the order of sums changes.
MARGIN = 1e-3


def tensors(seed=7):
    """Random weights by the names transformers gives them."""
    random = numpy.random.default_rng(seed)

    def matrix(rows, columns):
        return (random.standard_normal((rows, columns)) * 0.3).astype(numpy.float32)

    found = {"model.embed_tokens.weight": matrix(VOCAB, HIDDEN), "model.norm.weight": numpy.ones(HIDDEN, numpy.float32)}
    for layer in range(LAYERS):
        at = f"model.layers.{layer}."
        for name in ("q", "k", "v", "o"):
            found[f"{at}self_attn.{name}_proj.weight"] = matrix(HIDDEN, HIDDEN)
        for name in ("gate", "up"):
            found[f"{at}mlp.{name}_proj.weight"] = matrix(COLUMNS, HIDDEN)
        found[f"{at}mlp.down_proj.weight"] = matrix(HIDDEN, COLUMNS)
        for name in ("input_layernorm", "post_attention_layernorm"):
            found[f"{at}{name}.weight"] = numpy.ones(HIDDEN, numpy.float32)
    return found


def write_model(folder, tokenizer, *, config=None, weights=None):
    """A folder as transformers would save it, with the tokenizer of the model at `tokenizer`."""
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(CONFIG if config is None else config))
    for name in ("tokenizer.json", "tokenizer_config.json", "generation_config.json"):
        shutil.copy(tokenizer / name, folder / name)
    save_file(tensors() if weights is None else weights, folder / "model.safetensors", {"format": "pt"})
    return folder


def write_gguf(path, tokenizer, seed=7, *, exact=False):
    """A Q8_0 file with the chat template and the most frequent tokens of the model at `tokenizer`.

    Its logits depend on the batch by more than MARGIN, so its tokens may differ after a recovery. An `exact` file
    is in float32, with weights so small that the rounding of llama.cpp's float16 cache stays within MARGIN.
    """
    hidden, vocab = 64, 4096
    kind = gguf.GGMLQuantizationType.F32 if exact else gguf.GGMLQuantizationType.Q8_0
    scales = {"token_embd": 1, "output": 0.2, "attn_output": 0.02} if exact else {"token_embd": 1, "output": 1}
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_file_type(gguf.LlamaFileType.ALL_F32 if exact else gguf.LlamaFileType.MOSTLY_Q8_0)
    writer.add_block_count(LAYERS)
    writer.add_context_length(8192)  # an answer that fills it lasts long enough to be stopped
    writer.add_embedding_length(hidden)
    writer.add_feed_forward_length(hidden)
    writer.add_head_count(2)
    writer.add_head_count_kv(2)
    writer.add_layer_norm_rms_eps(CONFIG["rms_norm_eps"])
    _add_tokenizer(writer, tokenizer, vocab)
    matrices = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
    rows = {f"blk.{layer}.{name}": hidden for layer in range(LAYERS) for name in matrices}
    random = numpy.random.default_rng(seed)
    for name, count in {"token_embd": vocab, "output": vocab, **rows}.items():
        values = random.standard_normal((count, hidden), numpy.float32) * scales.get(name.rpartition(".")[2], 0.1)
        writer.add_tensor(f"{name}.weight", gguf.quantize(values, kind), raw_dtype=kind)
    for name in ("output", *(f"blk.{layer}.{part}" for layer in range(LAYERS) for part in ("attn", "ffn"))):
        writer.add_tensor(f"{name}_norm.weight", numpy.ones(hidden, numpy.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _add_tokenizer(writer, folder, vocab):
    whole, special = json.loads((folder / "tokenizer.json").read_text()), gguf.SpecialVocab(folder, load_merges=True)
    ids, added = whole["model"]["vocab"], {each["content"] for each in whole["added_tokens"]}
    tokens = sorted(ids, key=ids.get)[:vocab]
    special.merges = [each for each in special.merges if ids[each.replace(" ", "")] < vocab]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if each in added else gguf.TokenType.NORMAL for each in tokens])
    writer.add_add_bos_token(False)
    special.add_to_gguf(writer, quiet=True)


def logits_of(folder, prompt, tokens):
    """transformers' logits for each of the `tokens` that follow a text, a chat or token ids: float32, in one pass.

    For a file of `write_gguf` they are llama.cpp's, and the prompt must be token ids.
    """
    if folder.suffix == ".gguf":
        return _gguf_logits(folder, [*prompt, *tokens[:-1]])[len(prompt) - 1 :]
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    if isinstance(prompt, str):
        prompt = AutoTokenizer.from_pretrained(folder)(prompt)["input_ids"]
    elif isinstance(prompt[0], dict):
        tokenizer = AutoTokenizer.from_pretrained(folder)
        prompt = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=False)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    with torch.inference_mode():
        return model(torch.tensor([[*prompt, *tokens]])).logits[0, len(prompt) - 1 : -1].numpy()


def _gguf_logits(path, text):
    from mesh.worker.backends.contract import BatchSlice
    from mesh.worker.backends.ggml.sizes import layers_of
    from mesh.worker.backends.ggml.stage import GgmlStage

    whole = layers_of(str(path), 0, LAYERS, stage=0, stages=1).changed(backend="ggml", context=len(text) + 1)
    with contextlib.closing(GgmlStage.load(whole)) as stage:
        steps = (stage.forward([BatchSlice(1, at, 1, 1)], tokens=[token]) for at, token in enumerate(text))
        return numpy.array([step.logits[0].copy() for step in steps])


def likeliest(folder, prompt, tokens):
    """The token that transformers would choose in the place of each. Only its greedy answer is returned unchanged."""
    return logits_of(folder, prompt, tokens).argmax(1).tolist()


def steady(folder, prompt, tokens, *, seed, temperature, top_k):
    """Whether exactly `tokens` follow the prompt even if each logit is wrong by MARGIN, in the worst combination."""
    logits = logits_of(folder, prompt, tokens).astype(numpy.float64)
    params, ids = SamplingParams(seed=seed, temperature=temperature, top_k=top_k), numpy.arange(logits.shape[1])
    for index, (row, token) in enumerate(zip(logits, tokens, strict=True)):
        # A token's share of the walk is left at one end if all before it gain, and at the other if all behind it do.
        for gaining in (ids < token, ids > token):
            if sample(row + numpy.where(gaining, MARGIN, -MARGIN), params, index) != token:
                return False
        out, least = numpy.partition(row, (-top_k - 1, -top_k))[[-top_k - 1, -top_k]]
        if least - out < 2 * MARGIN:
            return False
    return True


def eventually(holds, timeout_s=30.0, what="what was waited for"):
    """Wait until `holds()` is true; its value."""
    deadline = time.monotonic() + timeout_s
    while True:
        value = holds()
        if value:
            return value
        if time.monotonic() > deadline:
            raise AssertionError(f"{what} did not come about within {timeout_s:g} s: {value!r}")
        time.sleep(0.05)


def workers(pid):
    """The worker processes below a daemon."""
    return [process for process in below(pid) if "mesh.worker.process" in " ".join(_words(process))]


def interpreters(pid):
    """The Python processes below a daemon. Libraries start other programs while they are imported: trio, `ldconfig`."""
    own = _words(psutil.Process(pid))
    # Between fork and exec, such a program still has its parent's command line.
    return [each for each in below(pid) if (words := _words(each)) and words != own and words[0] == own[0]]


def below(pid):
    """Every process below a daemon."""
    try:
        return psutil.Process(pid).children(recursive=True)
    except psutil.NoSuchProcess:
        return []


def _words(process):
    try:
        return process.cmdline()
    except psutil.NoSuchProcess, psutil.ZombieProcess:
        return []


def member(client, site):
    """The state in which the client's peer holds a site; None where it knows none."""
    return next((m["state"] for m in client.status()["members"] if m["site"] == site), None)


def command(*arguments, program=MESH):
    """A `mesh` command that runs beside the test, with its output in pipes and a process group of its own."""
    return subprocess.Popen(
        [*program, *map(str, arguments)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def ended(process, timeout_s=COMMAND_S):
    """Exit code, standard output and standard error of a command, which must have left no process of its group."""
    try:
        out, err = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        raise
    assert "Traceback" not in err, err
    all_ended(process.pid)
    return process.returncode, out, err


def all_ended(number):
    """Wait until a process group is empty: its leader's children see its end, and may take a moment to follow."""
    eventually(lambda: not group(number), what="the end of the command's children")


def group(number):
    """The processes of a process group."""
    found = []
    for process in psutil.process_iter():
        try:
            if os.getpgid(process.pid) == number and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
        except psutil.NoSuchProcess, ProcessLookupError:
            continue
    return found


def refused(*arguments, code, out=""):
    """The one line with which a command refuses, whose exit code must be `code`. `out`: what it may print."""
    status, printed, err = ended(command(*arguments))
    assert status == code, err
    assert re.fullmatch(out, printed.partition("\n")[0]), printed
    # A peer says so where it takes seconds to find its devices, before it can refuse them.
    err = re.sub(r"^.* finding this machine's devices.*\n", "", err)
    assert ERROR_LINE.fullmatch(err), err
    return err.removeprefix("error: ").strip()


def python(code, *arguments):
    """A Python process of its own, for a client that is going to be killed."""
    return subprocess.Popen([sys.executable, "-c", code, *map(str, arguments)], stdout=subprocess.PIPE, text=True)

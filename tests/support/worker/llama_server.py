"""llama-server's answers, from the build in the wheel. It takes over the logging, so it gets its own process."""

import json
import os
import subprocess
import sys


def answers(model, calls, *, projector="", adapters=(), pooling=""):
    """The answer to each of `calls`, which are pairs of a kind ("rerank", "chat_completions") and a body."""
    task = {"model": model, "calls": calls, "projector": projector, "adapters": adapters, "pooling": pooling}
    done = subprocess.run(
        [sys.executable, __file__], input=json.dumps(task, default=str), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(done.stdout.splitlines()[-1])
    assert not any("error" in each or "code" in each for each in found), found
    return found


def _serve(model, calls, projector, adapters, pooling):
    import xllamacpp

    params = xllamacpp.CommonParams()
    params.model.path, params.mmproj.path, params.warmup = model, projector, False
    params.n_ctx, params.n_parallel, params.cpuparams.n_threads, params.cpuparams_batch.n_threads = 1024, 1, 1, 1
    params.lora_adapters = [xllamacpp.CommonAdapterLoraInfo(each, 0.0) for each in adapters]
    params.embedding = bool(pooling)
    if pooling == "rank":
        params.pooling_type = xllamacpp.llama_pooling_type.LLAMA_POOLING_TYPE_RANK
    server = xllamacpp.Server(params)
    print("\n" + json.dumps([getattr(server, f"handle_{kind}")(body) for kind, body in calls]), flush=True)
    os._exit(0)


if __name__ == "__main__":
    _serve(**json.load(sys.stdin))

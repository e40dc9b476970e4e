"""A long call of llama.cpp on a CPU is progress, and a blocked or endless one is not."""

from types import SimpleNamespace

from mesh.worker.backends.ggml.weights import WeightPlacement
from mesh.worker.measures.native_progress import MAX_CALL_S, NativeProgress


def test_only_a_call_that_computes_makes_progress_and_not_for_ever():
    now = SimpleNamespace(wall_s=0.0, cpu_s=0.0)
    progress = NativeProgress(lambda: now.wall_s, lambda: now.cpu_s)

    def grows(wall_s, cpu_s):
        before = progress.units()
        now.wall_s, now.cpu_s = now.wall_s + wall_s, now.cpu_s + cpu_s
        return progress.units() > before

    assert not grows(30, 30)
    with progress:
        assert not grows(60, 0.1)
        assert grows(30, 2) and grows(30, 30)
        assert not grows(MAX_CALL_S, MAX_CALL_S)
    with progress:
        assert grows(30, 2)
    assert not grows(30, 30)


def test_a_gpus_calls_count_only_if_the_cpu_computes_its_experts():
    assert WeightPlacement().computes_on_cpu
    assert WeightPlacement(gpu=1, host_experts=("blk.0.ffn_up_exps.weight",)).computes_on_cpu
    assert not WeightPlacement(gpu=1).computes_on_cpu

"""A long call of llama.cpp on a CPU is progress, and a blocked or endless one is not."""

from types import SimpleNamespace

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

"""A fine-tuning through a pipeline of real sites, one of which is killed, and the same steps with peft alone."""

import torch

import mesh
from mesh.client.training import TrainingProgress
from simulations.peft_reference import peft_training

WAIT_S = 400.0
#: Texts without an end. Until a file exists they come slowly, so that a step is longer than the least interval between
#: copies, and after so many they all but stop, so that the kill falls within the training.
PROGRAM = """
import itertools, os, time

def text(at):
    return f"The keeper of lighthouse {{at * 7 % 23}} counted {{at * 31 % 97}} ships before dawn."

def texts(gate):
    for at in itertools.count():
        until = time.monotonic() + (0.1 if at < {before_gate} else 10)
        while time.monotonic() < until and not os.path.exists(gate):
            time.sleep(0.02)
        yield text(at)
"""
#: The tokens of such a text, roughly.
TEXT_TOKENS = 17


class PipelineProof:
    """A training of `steps` rounds of one step, which stands still before step `gate_at` until a site is killed."""

    def __init__(self, folder, *, steps, gate_at, context, batch):
        self.file, self.gate = folder / "texts.py", folder / "gate"
        self.options = {"rounds": steps, "steps": 1, "context": context, "batch": batch}
        self.file.write_text(PROGRAM.format(before_gate=gate_at * context * batch // TEXT_TOKENS))

    def train(self, model, site, peer, constraints, **options):
        self.options |= options
        data, self.trusted = {site: str(self.gate)}, constraints["trusted_sites"]
        return mesh.train(
            f"{self.file}:texts", model=model, data=data, peer=peer, constraints=constraints, **self.options
        )

    def kill_middle_stage(self, job, fleet):
        """Kill a middle site after a copy, an untrusted one if possible. Returns the last progress and it."""
        for status in job.watch(WAIT_S):
            assert status.failure is None, status.error
            self.before = TrainingProgress.of(status.report)
            if self.before.copied_step:
                break
        _, *middle, _ = sites = [each["site"] for each in self.before.stages]
        assert len(set(sites)) == 3, self.before.why  # one of them may hold both ends
        lost = min(middle, key=lambda site: site in self.trusted)
        fleet.kill(lost)
        self.gate.touch()
        progress = job.wait(WAIT_S).progress()
        assert lost in progress.left_out and lost not in progress.sites
        assert progress.round == progress.copied_step == self.options["rounds"]
        return progress, lost

    def losses(self, job):
        rounds, losses = zip(*job.progress().history, strict=True)
        assert rounds == tuple(range(1, self.options["rounds"] + 1))
        return list(losses)

    def reference(self, folder, job):
        """The losses and the model of peft, on batches that are packed here."""
        from transformers import AutoTokenizer

        tokenizer, options, program = AutoTokenizer.from_pretrained(folder), self.options, {}
        exec(self.file.read_text(), program)
        shape = torch.Size((options["rounds"], options["batch"], options["context"]))
        texts = map(program["text"], range(shape.numel() // 4))
        ids = [token for text in texts for token in (*tokenizer(text)["input_ids"], tokenizer.eos_token_id)]
        batches = [{"input_ids": each, "labels": each} for each in torch.tensor(ids[: shape.numel()]).view(shape)]
        return peft_training(folder, batches, job=job.id, rank=options["lora"], learning_rate=options["learning_rate"])

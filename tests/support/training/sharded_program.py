"""A program whose batches do not depend on chance, so that several devices can be compared with one."""

import os
from pathlib import Path

import torch

IGNORED = -100


class Block(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = torch.nn.Linear(9, 15), torch.nn.Linear(15, 9)  # no two devices divide these evenly
        self.gate = torch.nn.Parameter(torch.ones(1))

    def forward(self, states):
        return states + self.gate * self.down(self.up(states).tanh())


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = torch.nn.Embedding(256, 9)
        self.blocks = torch.nn.ModuleList([Block(), Block()])
        self.head = torch.nn.Linear(9, 256)
        self.head.weight = self.embed.weight
        self.unused = torch.nn.Parameter(torch.ones(3))
        self.rare = torch.nn.Parameter(torch.ones(9))
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, input_ids, labels):
        self.steps += self.training
        states = self.embed(input_ids[:, :-1])
        if (rare := input_ids[:, :-1, None] == ord("(")).any():
            states = states + rare * self.rare
        for block in self.blocks:
            states = block(states)
        return torch.nn.functional.cross_entropy(self.head(states).flatten(0, 1), labels[:, 1:].flatten())


def batches(rows, size):
    """Rows differ in how many of their tokens count."""
    labels = torch.where(rows == ord(" "), IGNORED, rows)
    return [{"input_ids": x, "labels": y} for x, y in zip(rows.split(size), labels.split(size), strict=True)]


def make(data):
    """`data` is "BATCH FILE"."""
    size, _, file = data.partition(" ")
    rows = torch.tensor(list(Path(file).read_bytes()[: 54 * 17])).reshape(54, 17)
    torch.manual_seed(0)
    module = Model()
    optimiser = torch.optim.AdamW(module.parameters(), lr=0.01, weight_decay=0.1)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimiser, total_iters=10)
    return module, batches(rows[:48], int(size)), optimiser, scheduler, batches(rows[48:], int(size))


def with_adagrad(data):
    """Its state exists before the first step."""
    module, training, _, _, held_out = make(data)
    return module, training, torch.optim.Adagrad(module.parameters(), initial_accumulator_value=0.1), held_out


def keeps_a_parameter(data):
    module, *rest = make(data)
    module.penalised = [module.rare]
    return module, *rest


def skips_a_layer_later(data):
    """From its tenth step on, the second device leaves out a layer."""
    module, *rest = make(data)
    steps = []

    def skip(*_):
        steps.append(None)
        if len(steps) == 10 and torch.distributed.is_initialized() and torch.distributed.get_rank():
            del module.blocks[0]

    module.register_forward_pre_hook(skip)
    return module, *rest


def names_its_processes(data):
    """Writes its process id to a file beside the data, named after its rank."""
    rank = torch.distributed.get_rank() if torch.distributed.is_initialized() else "alone"
    Path(data.partition(" ")[2]).with_name(f"pid-{rank}").write_text(str(os.getpid()))
    return make(data)

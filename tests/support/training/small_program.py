"""What the tests have sites train: a byte's neighbour, guessed by a model of two layers."""

from pathlib import Path

import torch


class Neighbours(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = torch.nn.Embedding(256, 16)
        self.head = torch.nn.Linear(16, 256)

    def forward(self, ids):
        logits = self.head(self.embed(ids[:, :-1]))
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten())


def make(data):
    text = torch.tensor(list(Path(data).read_bytes()))

    def batches():
        while True:
            starts = torch.randint(len(text) - 33, (4,)).tolist()
            yield torch.stack([text[at : at + 33] for at in starts])

    module = Neighbours()
    return module, batches(), torch.optim.AdamW(module.parameters(), lr=0.01)

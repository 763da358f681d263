"""The trainer that each machine runs in the chaos tests (chaos.py), which kill and restart it.

It learns to recognize letters. Every CHECKPOINT_STEPS steps, the replicas average their weights,
and each saves to its own disk. A restarted trainer resumes from that file or joins the others.
"""

import itertools
import pathlib

import torch

import weightmesh

DATA = pathlib.Path(__file__).parents[3] / "client/examples/data/letter-recognition.data"
STEPS = 3000
CHECKPOINT_STEPS = 250

_rows = [line.split(",") for line in DATA.read_text().split()]
FEATURES = (torch.tensor([[float(value) for value in row[1:]] for row in _rows]) - 7.5) / 3
LETTERS = torch.tensor([ord(row[0]) - ord("A") for row in _rows])
# The rows before this one are for training, and the rest measure the accuracy.
LEARNED = 16_000


def network():
    first = torch.nn.Linear(16, 96), torch.nn.BatchNorm1d(96), torch.nn.ReLU()
    return torch.nn.Sequential(
        *first, torch.nn.Linear(96, 96), torch.nn.ReLU(), torch.nn.Linear(96, 26)
    )


def accuracy(checkpoint):
    model = network().eval()
    model.load_state_dict(checkpoint["model"])
    guesses = model(FEATURES[LEARNED:]).argmax(1)
    return 100 * float((guesses == LETTERS[LEARNED:]).float().mean())


def train(path, seed, after_step, **options):
    """Trains until the first checkpoint after a request to stop."""
    torch.manual_seed(seed)
    model = network()
    adam = torch.optim.Adam(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(adam, STEPS)
    state = {"adam": adam, "schedule": schedule}
    with weightmesh.Mesh(model, state=state, resume=path, **options) as mesh:
        for stop in itertools.count(CHECKPOINT_STEPS, CHECKPOINT_STEPS):
            for _ in mesh.until(stop):
                rows = torch.randint(LEARNED, (64,))
                adam.zero_grad()
                torch.nn.functional.cross_entropy(model(FEATURES[rows]), LETTERS[rows]).backward()
                adam.step()
                schedule.step()
                after_step(mesh, mesh.step())
            mesh.save(path)
            if mesh.should_stop:
                break

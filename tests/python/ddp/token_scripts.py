"""Trainers for two ranks, whose sequences have 1 or 15 tokens.

The model has only the frequencies of two words. Short sequences have the first, and long ones the
second. So it should give the first a sixteenth, unless its loss ignores the count of tokens.
"""

import gc
import os
import weakref

import torch
import torch.nn.functional as F
import transformers
from plain_scripts import note

SHORT, LONG = {"labels": [0] + [-100] * 14}, {"labels": [1] * 15}
TRAINED = []


class Frequencies(torch.nn.Module):
    def __init__(self, uses_count):
        super().__init__()
        self.logits, self.uses_count = torch.nn.Parameter(torch.zeros(2)), uses_count

    def forward(self, labels, num_items_in_batch=None, **unused):
        losses = F.cross_entropy(self.logits.expand(15, 2), labels[0], reduction="none")
        own = 2 * (labels != -100).sum()  # the Trainer multiplies the loss by the world size
        return {"loss": losses.sum() / (num_items_in_batch if self.uses_count else own)}


def train(rows, uses_count=True, rate=0.6):
    options = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        save_strategy="no",
        num_train_epochs=1,
        optim="sgd",
        learning_rate=rate,
        max_grad_norm=0,
        per_device_train_batch_size=1,
        logging_steps=1 if rate == 0 else 1000,
    )
    trainer = transformers.Trainer(Frequencies(uses_count), options, train_dataset=rows)
    trainer.train()
    TRAINED.append(weakref.ref(trainer.model.logits))
    note("short", trainer.model.eval().logits.softmax(0)[0].item())
    return [each["loss"] for each in trainer.state.log_history if "loss" in each]


train([SHORT, LONG] * 150)
train([SHORT if os.environ["RANK"] == "0" else LONG] * 300)
train([SHORT, LONG] * 150, uses_count=False)
note("logged", train([SHORT, LONG] * 10, rate=0))
gc.collect()
note("kept", sum(each() is not None for each in TRAINED))

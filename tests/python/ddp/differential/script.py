"""Script: the outline of a torchrun script, whose slots the patterns fill with source text.

The differential test runs generated torchrun scripts under real DDP and under `weightmesh run
--ddp`, and compares the results. A *pattern* is a habit of training scripts, named by a topic and
an option, such as ("optimizer", "Adam"). The generator picks patterns with `choose`, inserts their
code with `add`, and gets the finished script from `source`. The checks later ask `has` to learn
what to expect.
"""

import collections
import random
import re
import textwrap

EPOCHS = 4
EPOCH_BATCHES = 12
RESUME_EPOCH = 2

# A line with only <name> is a slot.
_OUTLINE = f"""\
<header>
import contextlib
import copy
import os
import random
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
<imports>

import record
from task import DEVICE, Net, backend, dataset, loss_of, metric

dist.init_process_group(backend())
rank, world = dist.get_rank(), dist.get_world_size()
machine = int(os.environ["GROUP_RANK"])
data, held_out = dataset({EPOCH_BATCHES} * 16 * world), dataset(8)
sampler = torch.utils.data.DistributedSampler(data)
<model>
<optimizers>
first_epoch, last_epoch = 0, int(sys.argv[1])
<resume>
batch = step = first_epoch * {EPOCH_BATCHES}
<setup>
<before_training>

for epoch in range(first_epoch, last_epoch):
    sampler.set_epoch(epoch)
    <before_epoch>
    for batch, rows in enumerate(torch.tensor(list(sampler)).split(16), epoch * {EPOCH_BATCHES}):
        <skip>
        <before_step>
        inputs = data[rows]
        <before_forward>
        rates = [group["lr"] for optimizer in optimizers for group in optimizer.param_groups]
        record.value("step", batch, [step, rates, rows.tolist()])
        model.zero_grad()
        <backward>
        record.weights("training", batch, net)
        <gradients>
        <update>
        <after_update>
        <after_step>
    batch += 1
    <after_epoch>

<after_training>
"""


def when(condition, *blocks):
    """Returns the blocks under an `if`, or as they are if there is no condition."""
    text = join(*blocks)
    return f"if {condition}:\n{indent(text)}" if condition else text


def indent(text):
    return textwrap.indent(text, "    ")


def join(*blocks):
    """Dedents and joins blocks of code. False ones, as from `flag and "code"`, are left out."""
    return "\n".join(textwrap.dedent(each).strip() for each in blocks if each)


class Script:
    def __init__(self, seed):
        self.seed = seed
        self.random = random.Random(seed)
        self.patterns = set()  # pairs of a topic and the chosen option
        self.offered = set()  # also those that were not chosen
        self.machines = 2
        self.ranks = 1  # of each machine
        self.is_in_place = False  # FSDP2 or `replicate` changes the model, without a wrapper
        self.has_dtensors = False
        # The script is launched once for each entry, in one folder, and gets it as `last_epoch`.
        self.stop_epochs = [EPOCHS]
        self.passes = 1  # backward passes outside no_sync, for each batch
        self.refusal = None  # the cause for which the last launch must be refused
        self._slots = collections.defaultdict(list)

    def choose(self, topic, *options, chance=1.0):
        """Returns one of the options with that chance, or else None. False options are left out."""
        options = list(filter(None, options))
        self.offered.update((topic, each) for each in options)
        if not options or self.random.random() >= chance:
            return None
        option = self.random.choice(options)
        self.patterns.add((topic, option))
        return option

    def force(self, topic, option):
        """Records a pattern that has no alternative. Like `choose`, it draws random numbers."""
        self.choose(topic, option)

    def maybe(self, topic, chance):
        return bool(self.choose(topic, "yes", chance=chance))

    def has(self, topic, *options):
        """Whether the topic was chosen, with one of `options` if any are given."""
        return any(t == topic and (o in options or not options) for t, o in self.patterns)

    def add(self, slot, *blocks):
        assert f"<{slot}>" in _OUTLINE, slot
        self._slots[slot].append(join(*blocks))

    def launcher_options(self):
        options = ["--ddp", f"--local={self.machines}", f"--nproc-per-node={self.ranks}"]
        if self.has("known length"):
            options.append(f"--steps={self.stop_epochs[0] * EPOCH_BATCHES * self.passes}")
        return options

    def source(self):
        def fill(match):
            text = join(*self._slots[match[2]])
            return textwrap.indent(text, match[1]) + "\n" if text else ""

        return re.sub(r"(?m)^( *)<(\w+)>\n", fill, _OUTLINE)

    def lines_with(self, text):
        return {k for k, line in enumerate(self.source().splitlines(), 1) if text in line}

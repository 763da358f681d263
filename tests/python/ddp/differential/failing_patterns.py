"""The patterns that torchrun runs, but that weightmesh must refuse or stop with an error.

The differential test runs generated torchrun scripts under real DDP and under `weightmesh run
--ddp`, and compares the results. A *pattern* is a habit of training scripts. Each function here
picks one at random, and adds its source text to the named slots of a Script. The slots used here:

    <model>, <optimizers>, <resume>
    for epoch in range(first_epoch, last_epoch):
        for batch, rows in ...:
            inputs = data[rows]
            <backward>, <gradients>, <update>, <after_step>
        <after_epoch>

The text may use `rank`, `world` (the number of ranks) and `machine`. `net` is the bare module, and
`model` is what the training calls. The script is launched once for each of its `stop_epochs`, in
one folder, and gets that number as `last_epoch`. A refusal is expected only from the last launch.
"""

from .periodic_patterns import load_checkpoint, save_checkpoint
from .script import EPOCH_BATCHES, when
from .training_patterns import STEP_OPTIMIZERS

# These comments mark the lines that the error must name.
MISSED = "# One machine misses this call."
REACHED = "# That machine arrives here instead."

# For each pattern that must be refused, the words that the error must contain.
_CAUSES = {
    "reduced gradients": "reduces gradients",
    "reduced gradients without a wrapper": "reduces gradients",
    "gathered features": "gathers features",
    "gathered matrices": "into trained parameters",
    "broadcast matrices": "into trained parameters",
    "different checkpoints": "same checkpoint",
}
# Each rank updates only its own matrix, and then shares it by one of _SHARES.
_SHARING_OPTIMIZER = """
class OneMatrixEach(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        weights = [p.data for p in group["params"]]
        weights[rank].sub_(group["params"][rank].grad.sign(), alpha=group["lr"])
        {share}

optimizers.append(OneMatrixEach(net.body.parameters(), dict(lr=0.001)))
"""
_SHARES = {
    "gathered matrices": "dist.all_gather(weights, weights[rank].clone())",
    "broadcast matrices": """for owner, weight in enumerate(weights):
            dist.broadcast(weight, owner)""",
}


def add_refused_training(script):
    """Adds a whole training step that cannot be correct without real DDP."""
    form = script.choose("refused", *_CAUSES)
    script.refusal = _CAUSES[form]
    script.stop_epochs = [1]
    model = "net" if "without a wrapper" in form else "DistributedDataParallel(net)"
    script.add("model", "torch.manual_seed(0)", "net = Net(depth=world)", f"model = {model}")
    trained = "[net.tally, *net.head.parameters()]" if form in _SHARES else "net.parameters()"
    script.add("optimizers", f"optimizers = [torch.optim.Adam({trained}, lr=0.003)]")
    script.add("backward", "loss = loss_of(model, inputs, batch)")
    if form in _SHARES:
        script.add("optimizers", _SHARING_OPTIMIZER.format(share=_SHARES[form]))
    elif form == "gathered features":
        script.add(
            "backward",
            "features = net.body(inputs)",
            "negatives = [torch.empty_like(features) for _ in range(world)]",
            "dist.all_gather(negatives, features.detach())",
            "loss = loss + (features @ torch.cat(negatives).T).logsumexp(1).mean()",
        )
    elif form == "different checkpoints":
        _add_different_checkpoints(script)
    else:
        script.add("gradients", "for p in net.parameters():\n    dist.all_reduce(p.grad)")
    script.add("backward", "loss.backward()")
    script.add("update", STEP_OPTIMIZERS, "step += 1")


def _add_different_checkpoints(script):
    """The first launch saves two epochs. In the second, machine 1 resumes from the older file."""
    script.stop_epochs = [2, 3]
    script.add("after_epoch", save_checkpoint('f"epoch-{epoch}.pt"'))
    # The ranks agree on the weights and the epoch. Only Adam's state tells the difference.
    load = load_checkpoint('"epoch-0.pt" if machine == 1 else "epoch-1.pt"')
    weights = 'net.load_state_dict(torch.load("epoch-1.pt")["model"])'
    script.add("resume", when("last_epoch == 3", load, weights, "first_epoch = 2"))


def add_missed_collective(script):
    """Adds a collective that one machine skips in a *bad batch*, and returns that batch.

    In that batch one rank's gradient is not finite, and the training step answers with `continue`.
    Under DDP all ranks get that gradient, and skip together. Under weightmesh one machine does.
    """
    script.force("bad batch", "continue")
    is_last = script.choose("missed collective", "middle", "last batch") == "last batch"
    result = 'record.value("collective", batch, value.tolist())'
    missed = f"dist.all_reduce(value)  {MISSED}"
    script.add("after_step", "value = metric(0, batch)", missed, result)
    reached = f"  {REACHED}" if is_last else ""
    switches_mode = script.random.random() < 0.5
    after_epoch = ["value = metric(1, batch)", f"dist.all_reduce(value){reached}", result]
    if switches_mode:
        after_epoch = [f"model.eval(){reached}", *after_epoch, "model.train()"]
    script.add("after_epoch", *after_epoch)
    position = EPOCH_BATCHES - 1 if is_last else script.random.randint(2, 8)
    epoch = script.random.randint(1, 2)
    return epoch * EPOCH_BATCHES + position

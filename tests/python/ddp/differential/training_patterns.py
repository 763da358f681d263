"""The patterns that make up the model and the training step. Each adds source text to a Script.

The differential test runs generated torchrun scripts under real DDP and under `weightmesh run
--ddp`, and compares the results. A *pattern* is a habit of training scripts, such as gradient
accumulation or a GradScaler. `script.choose` and `script.maybe` pick patterns at random and
remember them, and `script.add` puts code into a named slot of the script's outline. The calls of
`record` write what the test later compares.

`choose`, `add` and `join` ignore false arguments, so `flag and "text"` is an optional one.
"""

from . import sharding_patterns
from .script import EPOCH_BATCHES, EPOCHS, indent, join, when

_OPTIMIZERS = {
    "SGD": "lr=0.03, momentum=0.5",
    "Adam": "lr=0.003, betas=(0.5, 0.99)",
    "AdamW": "lr=0.003, betas=(0.5, 0.99), weight_decay=0",
}
_LOOKAHEAD = """
class Lookahead(torch.optim.{base}):
    updates = 0

    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        self.updates += 1
        for p in self.param_groups[0]["params"]:
            if "slow" not in self.state[p]:
                self.state[p]["slow"] = p.detach().clone()
            if self.updates % {interval} == 0:
                p.copy_(self.state[p]["slow"].lerp_(p, 0.5))
"""
STEP_OPTIMIZERS = "for optimizer in optimizers:\n    optimizer.step()"


def add_model(script):
    arguments = ["batch_norm=True"] if script.maybe("BatchNorm", 0.25) else []
    if center := script.choose("buffer", "fixed", "moving", chance=0.3):
        arguments.append(f"center_rate={0.1 if center == 'moving' else 0.0}")
    if script.is_in_place:
        if arguments:  # each of them adds a buffer
            script.force("buffers", "own")
        sharding_patterns.add_model(script, arguments)
        return
    buffers = arguments and script.choose("buffers", "broadcast", "broadcast", "own")
    ddp_options = ", broadcast_buffers=False" if buffers == "own" else ""
    script.add(
        "model",
        f"torch.manual_seed({script.choose('initial seed', '0', 'rank')})",
        f"net = Net({', '.join(arguments)})",
        f"model = DistributedDataParallel(net{ddp_options})",
    )


def add_optimizers(script):
    name = script.choose("optimizer", *_OPTIMIZERS)
    kind, options = f"torch.optim.{name}", _OPTIMIZERS[name]
    if script.choose("Lookahead", "optimizer", "loop", chance=0.2) == "optimizer":
        kind = "Lookahead"
        script.add("optimizers", _LOOKAHEAD.format(base=name, interval=script.random.randint(4, 6)))
    if script.has("layout", "ZeRO"):
        script.add("imports", "from torch.distributed.optim import ZeroRedundancyOptimizer")
        kind, options = "ZeroRedundancyOptimizer", f"{kind}, {options}"
    if not script.maybe("two optimizers", 0.25):
        script.add("optimizers", f"optimizers = [{kind}(net.parameters(), {options})]")
        return
    both = [f"{kind}(vectors, {options})", "torch.optim.AdamW(matrices, lr=0.002)"]
    script.random.shuffle(both)
    script.add(
        "optimizers",
        "vectors = [p for p in net.parameters() if p.dim() == 1]",
        "matrices = [p for p in net.parameters() if p.dim() == 2]",
        f"optimizers = [{', '.join(both)}]",
    )


def choose_bad_batch(script):
    """Returns the batch in which one rank's gradient is not finite, or None."""
    scalers = ["GradScaler", "GradScaler, counting updates"]
    if script.choose("bad batch", "continue", *scalers, chance=0.3):
        return script.random.randrange(EPOCHS * EPOCH_BATCHES)
    return None


def add_step(script, bad_batch):
    _add_pace(script)
    if script.maybe("skipped batches", 0.2):
        # The bad batch is never among the skipped ones.
        remainder = ((bad_batch or 0) + script.random.randint(1, 6)) % 7
        script.add("skip", when(f"batch % 7 == {remainder}", "continue"))
    _add_passes_without_gradients(script)
    _add_backward(script, bad_batch)
    _add_update(script)
    _add_schedule(script)
    _add_edits(script)


def _has_scaler(script):
    return script.has("bad batch") and not script.has("bad batch", "continue")


def _add_pace(script):
    seconds = "0.003"
    if slow := script.choose("slow machine", "first", "second", chance=0.5):
        seconds = f"0.012 if machine == {int(slow == 'second')} else 0.002"
    script.add("gradients", f"time.sleep({seconds})  # This stands in for a larger model.")


def _add_passes_without_gradients(script):
    if callee := script.choose("pass without gradients", "model", "net", chance=0.2):
        # The wrapper may broadcast buffers, so all ranks must call it together.
        is_alone = callee == "net" and not script.is_in_place
        seed = f"{script.seed} + rank" if is_alone else script.seed
        script.add("setup", f"coin = random.Random({seed})")
        call = f"with torch.no_grad():\n    {callee}(inputs)"
        script.add(
            "before_forward", when("coin.random() < 0.5", call, sharding_patterns.reshard(script))
        )


def _add_backward(script, bad_batch):
    """Adds the backward pass: plain, with accumulation, with SAM, or with weight noise."""
    bad_rank = script.random.randrange(script.machines * script.ranks)
    spoil = when(f"(rank, batch) == ({bad_rank}, {bad_batch})", 'loss = loss * float("inf")')

    def backward(loss):
        return join(
            f"loss = {loss}",
            bad_batch is not None and spoil,
            "scaler.scale(loss).backward()" if _has_scaler(script) else "loss.backward()",
        )

    text = backward("loss_of(model, inputs, batch)")
    is_plain = not script.has_dtensors
    if form := script.choose("accumulation", "no_sync", "plain", chance=0.3):
        text = backward("loss_of(model, part, batch) / 2")
        if form == "no_sync":
            text = f"with model.no_sync() if k == 0 else contextlib.nullcontext():\n{indent(text)}"
        text = f"for k, part in enumerate(inputs.chunk(2)):\n{indent(text)}"
    elif form := script.choose("SAM", is_plain and "no_sync", "plain", chance=0.25):
        ascent = "loss_of(model, inputs, batch).backward()"
        restore = script.choose("SAM restores by", is_plain and "p.data = old", "p.data.copy_(old)")
        text = join(
            f"with model.no_sync():\n    {ascent}" if form == "no_sync" else ascent,
            """
            unperturbed = [p.detach().clone() for p in net.parameters()]
            with torch.no_grad():
                for p in net.parameters():
                    p.add_(p.grad, alpha=0.05)
                net.probe.add_(0.05)
            model.zero_grad()
            """,
            text,
            f"for p, old in zip(net.parameters(), unperturbed):\n    {restore}",
        )
    elif script.maybe("weight noise", 0.15):
        noise = "for p in net.parameters():\n    p.data.add_(torch.randn_like(p), alpha=0.05)"
        restore = "for p, old in zip(net.parameters(), clean):\n    p.data.copy_(old)"
        text = join("clean = [p.detach().clone() for p in net.parameters()]", noise, text, restore)
    is_one_step = script.is_in_place and script.has("accumulation")
    script.passes = 2 if form == "plain" and not is_one_step else 1
    script.add("backward", text)


def _add_update(script):
    """Adds the optimizer's step, with clipping or the handling of a bad batch if chosen."""
    if script.has("bad batch", "continue"):
        is_bad = "not nn.utils.clip_grad_norm_(model.parameters(), 100).isfinite()"
        script.add("gradients", "step += 1", when(is_bad, "continue"))
        script.add("update", STEP_OPTIMIZERS)
        return
    if script.maybe("clipping", 0.25):
        script.add(
            "gradients",
            _has_scaler(script) and "for optimizer in optimizers:\n    scaler.unscale_(optimizer)",
            "nn.utils.clip_grad_norm_(model.parameters(), 0.8)",
        )
    if not _has_scaler(script):
        script.add("update", STEP_OPTIMIZERS, "step += 1")
        return
    counts_updates = script.has("bad batch", "GradScaler, counting updates")
    script.add("setup", "scaler = torch.amp.GradScaler(DEVICE, growth_interval=10)")
    script.add(
        "update",
        """
        scale, progress = scaler.get_scale(), record.optimizer_progress(optimizers)
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
        has_updated = record.optimizer_progress(optimizers) != progress
        record.value("scaler", batch, [scaler.get_scale(), has_updated])
        """,
        counts_updates and when("scaler.get_scale() < scale", "continue"),
        "step += 1",
    )


def _add_schedule(script):
    # Only one machine sees a bad batch, so a scheduler after `continue` would fall behind there.
    scheduler = not script.has("bad batch", "continue") and "scheduler"
    form = script.choose("schedule", scheduler, "by hand", chance=0.6)
    if form == "scheduler":
        script.add("setup", "scheduler = torch.optim.lr_scheduler.StepLR(optimizers[0], 5, 0.95)")
        script.add("after_update", "scheduler.step()")
    elif form:
        rate = 'optimizers[0].defaults["lr"] * (1 - step / 150)'
        script.add("before_forward", f'optimizers[0].param_groups[0]["lr"] = {rate}')


def _add_edits(script):
    if script.maybe("clamping", 0.15):
        script.add("after_update", "net.head.weight.data.clamp_(-0.25, 0.25)")
    if script.has("Lookahead", "loop"):
        script.add("setup", "slow_weights = [p.detach().clone() for p in net.parameters()]")
        script.add(
            "after_update",
            f"""
            if step % {script.random.randint(4, 6)} == 0:
                for p, slow in zip(net.parameters(), slow_weights):
                    p.data.copy_(slow.lerp_(p.data, 0.5))
            """,
        )


def add_reset(script, bad_batch):
    """Adds a reset or a rollback of the weights. Call it after the evaluations and saves."""
    form = script.choose("reset", "in place", "rollback", chance=0.2)
    if not form:
        return
    epoch = script.random.choice([1, 3])
    # A bad batch's `continue` would skip a reset in that step, under DDP on all machines.
    if bad_batch == epoch * EPOCH_BATCHES:
        epoch = 4 - epoch
    # Without a barrier, faster machines reset their weights while rank 0 still needs the old ones.
    reads_alone = script.has("evaluation", "rank 0") or script.has("periodic save")
    has_barrier = reads_alone and not script.maybe("no barrier before a reset", 0.5)
    barrier = "dist.barrier()" if has_barrier else ""
    reset = "torch.manual_seed(7)\nnet.reset_parameters()"
    if form == "rollback":
        keep = 'best = copy.deepcopy(net.state_dict())\nbest["probe"].fill_(2)'
        script.add("before_epoch", when(f"epoch == {epoch - 1}", barrier, keep))
        reset = "net.load_state_dict(best)"
    restart_lookahead = "slow_weights = [p.detach().clone() for p in net.parameters()]"
    text = join(
        barrier,
        reset,
        "for optimizer in optimizers:\n    getattr(optimizer, 'optim', optimizer).state.clear()",
        script.has("Lookahead", "loop") and restart_lookahead,
    )
    if script.maybe("reset between the backward pass and the update", 0.3):
        script.add("gradients", when(f"batch == {epoch * EPOCH_BATCHES}", text))
    else:
        script.add("before_epoch", when(f"epoch == {epoch}", text))

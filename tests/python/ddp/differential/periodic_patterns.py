"""The patterns between training steps: moving averages, evaluations, files and collectives.

The differential test runs generated torchrun scripts under real DDP and under `weightmesh run
--ddp`, and compares the results. A *pattern* is a habit of training scripts. The `add_` functions
choose patterns at random, and add their source text to the named slots of a Script. A *swap* puts
the moving average (EMA) into the model for a while. In a *bad batch*, one rank's gradient is not
finite. The calls of `record` write what the test later compares.

`choose`, `add` and `join` ignore false arguments, so `flag and "text"` is an optional one. `when`
puts code under an `if`, unless its condition is false.
"""

from . import sharding_patterns
from .installed import HAS_SAFETENSORS
from .script import EPOCHS, RESUME_EPOCH, indent, join, when

_INTERVALS = 1, 2, 5, 20, "epoch"
_EMA_UPDATES = {
    "parameters": """
        for mean, p in zip(ema.parameters(), model.parameters()):
            mean.lerp_(p.detach(), 0.02)
        """,
    "state_dict": """
        for mean, live in zip(ema.state_dict().values(), model.state_dict().values()):
            mean.copy_(mean.lerp(live, 0.02) if mean.is_floating_point() else live)
        """,
}
# Each has the code that takes a backup, swaps the average in, and restores the backup.
_SWAPS = {
    ".data": (
        "backup = [p.data for p in net.parameters()]",
        "for p, mean in zip(net.parameters(), ema.parameters()):\n    p.data = mean.data",
        "for p, live in zip(net.parameters(), backup):\n    p.data = live",
    ),
    "copy_": (
        "backup = [p.detach().clone() for p in net.parameters()]",
        "for p, mean in zip(net.parameters(), ema.parameters()):\n    p.data.copy_(mean)",
        "for p, live in zip(net.parameters(), backup):\n    p.data.copy_(live)",
    ),
    "load_state_dict": (
        "backup = copy.deepcopy(net.state_dict())",
        "net.load_state_dict(ema.state_dict())",
        "net.load_state_dict(backup)",
    ),
}
_SAVES = {
    "state_dict": "torch.save(net.state_dict(), path)",
    "wrapper's state_dict": "torch.save(model.state_dict(), path)",
    "whole model": "torch.save(net, path)",
    "deep copy": "torch.save(copy.deepcopy(net), path)",
    **({"safetensors": "save_file(net.state_dict(), path)"} if HAS_SAFETENSORS else {}),
}
# Each replaces `value` by the result.
_COLLECTIVES = {
    "all_reduce": "dist.all_reduce(value)",
    "async all_reduce": "dist.all_reduce(value, dist.ReduceOp.MAX, async_op=True).wait()",
    "broadcast": "dist.broadcast(value, world - 1)",
    "all_gather": """
        parts = [torch.empty_like(value) for _ in range(world)]
        dist.all_gather(parts, value)
        value = torch.cat(parts)
        """,
    "all_gather_object": """
        objects = [None] * world
        dist.all_gather_object(objects, value.tolist() * (rank + 1))
        value = torch.tensor(sum(objects, []))
        """,
    "broadcast_object_list": """
        objects = [value.tolist() if rank == 0 else None]
        dist.broadcast_object_list(objects, 0)
        value = torch.tensor(objects[0])
        """,
    "from two lines": """
        if rank == 0:
            dist.broadcast(value, 0)
        else:
            value = torch.empty_like(value)
            dist.broadcast(value, 0)
        """,
    "within the machine": "dist.all_reduce(value, group=groups[machine])",
}


def _repeat(script, topic, text, intervals=_INTERVALS):
    """Adds code that runs at a random interval: every few steps, or after each epoch."""
    interval = script.choose(f"{topic} interval", *intervals)
    if interval == "epoch":
        script.add("after_epoch", text)
        return
    # The `continue` of one machine must not skip what all ranks do together.
    comes_first = script.has("bad batch", "continue") or script.random.random() < 0.2
    condition = interval > 1 and f"step % {interval} == 0"
    script.add("before_step" if comes_first else "after_step", when(condition, text))


def add_ema(script):
    if form := script.choose("EMA", *_EMA_UPDATES, chance=0.45):
        copy = "make_net()" if script.is_in_place else "copy.deepcopy(net)"
        script.add("setup", f"ema = {copy}.requires_grad_(False)\nema.probe.add_(4)")
        _repeat(script, "EMA", _EMA_UPDATES[form])


def _choose_swap(script, topic):
    """Returns the three parts of a swap and the argument that records it, or empty strings."""
    forms = [each for each in _SWAPS if each != ".data" or not script.has_dtensors]
    form = script.has("EMA") and script.choose(topic, *forms, chance=0.6)
    return (*_SWAPS[form], ", ema=ema") if form else ("", "", "", "")


def add_evaluation(script):
    """Adds a periodic evaluation on rank 0 or on all ranks, possibly of the swapped-in EMA."""
    ranks = script.choose(
        "evaluation", not script.is_in_place and "rank 0", "all ranks", chance=0.55
    )
    if not ranks:
        return
    is_alone = ranks == "rank 0"
    # Recording the number of ranks as a pattern makes CI's scripts cover each number.
    script.force(f"ranks per machine for evaluation on {ranks}", script.ranks)
    # Under torchrun, too, a wrapper that broadcasts buffers would wait for the other ranks.
    wrapper = None if is_alone and script.has("buffers", "broadcast") else "model"
    callee = script.choose(f"callee on {ranks}", wrapper, "net")
    backup, swap, restore, ema = _choose_swap(script, f"swap on {ranks}")
    places = ["before the backup", "before the swap", "after the swap"]
    eval_position = places.index(script.choose("eval()", *places)) if swap else 0
    start = [backup, swap]
    start.insert(eval_position, f"{callee}.eval()")
    text = when(
        is_alone and "rank == 0",
        *start,
        f"with torch.no_grad():\n    {callee}(held_out)",
        f'record.weights("evaluation", batch, net{ema})',
        sharding_patterns.reshard(script),
        restore,
        f"{callee}.train()",
    )
    if script.choose(f"after evaluation on {ranks}", "barrier", "nothing") == "barrier":
        text = join(text, "dist.barrier()")
    if script.maybe("evaluation before the first step", 0.25):
        script.add("before_training", text)
    _repeat(script, f"evaluation on {ranks}", text)


def _saves(script):
    return sharding_patterns.GATHERS if script.is_in_place else _SAVES


def _save(script, form, stem, kind, ema=""):
    if script.is_in_place:  # Gathering is a collective, so all ranks run this.
        record = f'record.weights("{kind}", batch, state{ema}, file=path)'
        # Without DTensors this form gathers nothing, so only the rank that saves reads the model.
        is_alone = form == "full_tensor" and not script.has_dtensors
        return join(
            f'path = f"{stem}-{{batch}}.pt"',
            sharding_patterns.GATHERS[form],
            "rank or torch.save(state, path)",
            f"rank or {record}" if is_alone else record,
        )
    if form == "safetensors" and not script.lines_with("import save_file"):
        script.add("imports", "from safetensors.torch import save_file")
    suffix = "safetensors" if form == "safetensors" else "pt"
    return join(
        f'path = f"{stem}-{{batch}}.{suffix}"',
        _SAVES[form],
        f'record.weights("{kind}", batch, net{ema}, file=path)',
    )


def add_periodic_save(script):
    if form := script.choose("periodic save", *_saves(script), chance=0.35):
        backup, swap, restore, ema = _choose_swap(script, "swap for a save")
        save = _save(script, form, "model", "save", ema)
        if script.is_in_place:
            text = join(backup, swap, save, restore)
        elif swap and script.choose("swap for a save on", "rank 0", "all ranks") == "all ranks":
            text = join(backup, swap, when("rank == 0", save), restore)
        else:
            text = when("rank == 0", backup, swap, save, restore)
        text = join(text, script.maybe("barrier after a save", 0.5) and "dist.barrier()")
        _repeat(script, "save", text, [5, 20, "epoch"])


def add_collectives(script):
    """Adds up to three periodic collectives, and rarely a large one."""
    forms = [each for each in _COLLECTIVES if script.ranks > 1 or each != "within the machine"]
    for place in range(script.random.choice([0, 1, 2, 2, 3])):
        form = script.choose("collective", *forms)
        call = join(
            script.maybe("barrier before a collective", 0.25) and "dist.barrier()",
            _COLLECTIVES[form],
        )
        if script.maybe("collective in a function", 0.3):
            body = indent(join(call, "return value"))
            script.add("setup", f"def combine_{place}(value):\n{body}")
            call = f"value = combine_{place}(value)"
        result = 'record.value("collective", batch, value.tolist())'
        _repeat(script, "collective", join(f"value = metric({place}, batch)", call, result))
    if script.has("collective", "within the machine"):
        members = f"torch.arange(world).view(-1, {script.ranks}).tolist()"
        script.add("setup", f"groups = [dist.new_group(ranks) for ranks in {members}]")
    if script.maybe("collective of 17 MiB", 0.03):
        text = when(
            "epoch == 2",
            "value = metric(9, batch, size=17 * 2**18)",
            _COLLECTIVES[script.random.choice(["all_reduce", "all_gather", "broadcast"])],
            'record.value("collective", batch, record.checksum(value))',
        )
        script.add("after_epoch", text)


def add_resume(script):
    # A distributed checkpoint takes a buffer from any rank, so those must not differ.
    is_center_common = script.has("buffer", "fixed") and script.has("buffers", "broadcast")
    may_distribute = is_center_common or not script.has("buffer")
    may_distribute &= not script.has("layout", "ZeRO")
    plain = not script.has_dtensors and "torch.save"
    form = script.choose("resume", plain, may_distribute and "distributed", chance=0.2)
    if not form:
        return
    script.stop_epochs = [RESUME_EPOCH, EPOCHS]
    if form == "distributed":
        script.add(
            "imports",
            "import torch.distributed.checkpoint as dcp",
            "from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict",
        )
        path = '"checkpoint.dcp"'
        state = 'state = dict(zip(["model", "optimizers"], get_state_dict(model, optimizers)))'
        save = join(state, f"dcp.save(state, checkpoint_id={path})")
        load = f"""
            {state}
            dcp.load(state, checkpoint_id={path})
            set_state_dict(
                model, optimizers, model_state_dict=state["model"],
                optim_state_dict=state["optimizers"],
            )
            """
    else:
        path = '"checkpoint.pt"'
        save, load = save_checkpoint(path), load_checkpoint(path)
        if script.has("layout", "ZeRO"):
            consolidate = when('hasattr(each, "optim")', "each.consolidate_state_dict()")
            save = join(f"for each in optimizers:\n{indent(consolidate)}", save)
    facts = f"net, optimizers=optimizers, file={path}"
    load = join(load, f"first_epoch = {RESUME_EPOCH}", f'record.weights("resume", 0, {facts})')
    script.add("resume", when(f"os.path.exists({path})", load))
    save = join(save, f'record.weights("checkpoint", batch, {facts})')
    script.add("after_training", when("first_epoch == 0", save))


def save_checkpoint(path):
    return f"""
        if rank == 0:
            states = [optimizer.state_dict() for optimizer in optimizers]
            torch.save({{"model": net.state_dict(), "optimizers": states}}, {path})
        """


def load_checkpoint(path):
    return f"""
        state = torch.load({path})
        net.load_state_dict(state["model"])
        for optimizer, saved in zip(optimizers, state["optimizers"]):
            optimizer.load_state_dict(saved)
        """


def add_ending(script):
    form = script.choose("final save", *_saves(script))
    save = when(not script.is_in_place and "rank == 0", _save(script, form, "final", "final save"))
    destroy = 'dist.destroy_process_group()\nrecord.weights("end", batch, net)'
    endings = {"save": [save], "save, destroy": [save, destroy], "destroy, save": [destroy, save]}
    if script.has_dtensors:
        del endings["destroy, save"]
    script.add("after_training", *endings[script.choose("ending", *endings)])

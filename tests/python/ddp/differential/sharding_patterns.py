"""The patterns that make a model data-parallel in place, with FSDP2 or `replicate`.

The differential test runs generated torchrun scripts under real DDP and under `weightmesh run
--ddp`, and compares the results. These functions add source text to the named slots of such a
Script. "In place" means that the model itself is changed, and gets no wrapper as with DDP.
"""

from .installed import HAS_FSDP2
from .script import indent, join

_WORLD = "dist.init_device_mesh(DEVICE, (world,))"
_HYBRID = 'dist.init_device_mesh(DEVICE, (world // {0}, {0}), mesh_dim_names=("copies", "shards"))'
_FULLY_SHARD = "from torch.distributed.fsdp import fully_shard"
_APPLY = "for part in net.body[0], net:\n    {function}(part, mesh=mesh{options})"
_NO_SYNC = """
@contextlib.contextmanager
def no_sync():
    model.set_requires_gradient_sync(False)
    yield
    model.set_requires_gradient_sync(True)

model.no_sync = no_sync
"""
# Each gathers the whole model into `state`.
GATHERS = {
    "full state_dict": "state = get_model_state_dict(net, options=FULL)",
    "full_tensor": """
        state = dict([*net.named_parameters(), *net.named_buffers()])
        state = {k: x.full_tensor() if hasattr(x, "placements") else x for k, x in state.items()}
        """,
}


def choose_layout(script):
    in_place = ["FSDP2"] * 3 + ["HSDP"] * 2 + ["replicate with FSDP", "replicate"]
    layouts = ["ZeRO", *in_place] if HAS_FSDP2 else ["ZeRO"]
    layout = script.choose("layout", *layouts)
    script.is_in_place = layout != "ZeRO"
    script.has_dtensors = layout not in ("ZeRO", "replicate")


def add_model(script, arguments):
    """Adds the model. It also defines `make_net`, because such a model cannot be deep-copied."""
    mesh = _HYBRID.format(script.ranks) if script.has("layout", "HSDP") else _WORLD
    if script.has("layout", "replicate"):
        imports = "from torch.distributed._composable.replicate import replicate"
        calls = "replicate(net)"
    elif script.has("layout", "replicate with FSDP"):
        imports = "from torch.distributed._composable.replicate_with_fsdp import replicate"
        calls = _APPLY.format(function="replicate", options="")
    else:
        option = script.choose("reshard_after_forward", "None", "True", "False")
        imports = _FULLY_SHARD
        calls = _APPLY.format(function="fully_shard", options=f", reshard_after_forward={option}")
    script.add(
        "imports",
        imports,
        "from torch.distributed.checkpoint.state_dict import StateDictOptions",
        "from torch.distributed.checkpoint.state_dict import get_model_state_dict",
    )
    body = join("torch.manual_seed(0)", f"net = Net({', '.join(arguments)})", calls, "return net")
    script.add(
        "model",
        f"mesh, FULL = {mesh}, StateDictOptions(full_state_dict=True)",
        f"def make_net():\n{indent(body)}",
        "model = net = make_net()",
        _NO_SYNC,
    )
    if script.has_dtensors and script.maybe("summed gradients", 0.3):
        script.add(
            "model",
            "for part in net.body[0], net:\n    part.set_gradient_divide_factor(float(world))\n"
            "    part.set_force_sum_reduction_for_comms(True)",
        )


def reshard(script):
    """Returns code that frees the gathered weights which a pass without gradients may leave."""
    return script.has_dtensors and "net.reshard(), net.body[0].reshard()"

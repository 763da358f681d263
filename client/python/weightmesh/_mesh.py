"""Mesh: the replica of a model in a run."""
from __future__ import annotations

import zlib
from typing import Callable, Iterator, Mapping, NamedTuple

from ._arrays import ArrayWeights
from ._library import COPY_FIRST
from ._local_steps import make_local_steps
from ._options import make_options
from ._replica import Replica
from ._state import State
from ._symptoms import Symptoms
from ._training import Training
from ._waiting import Waiting

# The values of weightmesh_options.allow_different_init.
_INIT = {"equal": 0, "own": 1, "first": COPY_FIRST}


class Round(NamedTuple):
    """What one step exchanged."""

    round: int  # the round that was mixed; 0: none
    segments: int  # parts of the model that were due
    arrived: int  # how many of them arrived and were mixed; the others keep their own values
    rejoined: bool  # the newest weights of the others have replaced the model's
    wait_seconds: float  # how long the step waited for others


class Mesh:
    """Averages the weights of a model with those of other replicas while all of them train.

        mesh = weightmesh.Mesh(model, run_id="gpt-7", replicas_min=4)
        for batch in data:
            ...
            optimizer.step()
            mesh.step()
        mesh.leave()

    Args:
      model: a torch.nn.Module, or a mapping from names to float32 NumPy arrays. The mesh changes it
        in place. If it is sharded by FSDP2, all of its ranks make the Mesh, and are one replica.
      run_id: names the training job; no other job may use it. Default: WEIGHTMESH_RUN_ID, or the
        job's name from Slurm or torchrun.
      replica_name: unique in the run. Default: the host's name and LOCAL_RANK.
      replicas_min: training starts when so many replicas are there. A replica that comes later, or
        comes back, takes over the newest weights of the others.
      init: whose initial weights the replicas begin with. "first": those of the replica with the lowest
        name are copied to the others when the run starts, unless they are equal already. "equal": they
        are, from one seed or file, which is checked. "own": each replica keeps its own.
      state: a mapping from names to objects with `state_dict` and `load_state_dict`, such as a
        learning rate scheduler. A replica that comes later gets their state, too. Leave random
        generators out, or it would read the same batches as another replica: see `seed`.
      start_step: the step of the checkpoint from which a run resumes. Load the model and `state`
        first, then make the Mesh.
      master_weights: for an optimizer that keeps float32 copies of half-precision parameters: a
        function that returns the copy of a parameter, or None while it has none.
      group: a torch.distributed.ProcessGroup whose ranks are one replica, such as the processes of
        DistributedDataParallel inside a node. Rank 0 exchanges, and all ranks get its weights, equal
        bit for bit. All of them make the Mesh, and call `step` and `consensus`.
      frozen: also mix parameters that do not require gradients. By default they must be equal on all
        replicas, which is checked at the start.
      local_steps: exchange only after so many steps, for slow networks. 30 is good, with mode lockstep.
        An outer optimizer makes up for the rarer exchanges. See `until` for slower machines.
      local_steps_from: until this step every step exchanges. Give 0 for a trained model. By default
        local steps begin when the loss that `step` gets has left its steep part, and no scheduler in
        `state` warms up. Without a loss they begin soon after step 1000.
      outer_momentum, outer_rate: of the outer optimizer. Default: 0.8 and 0.7; for local_steps up to
        10, 0.5 and 0.7.
      options: any other field of weightmesh_options in weightmesh.h by its name, such as
        mode="overlap", wire="int8", peers=2, or replicas_max=4. Waits go on while data arrives;
        round_deadline_ms and start_timeout_ms set hard limits.

    Attributes:
      status: "training" with the mesh, "alone" without it, "drained" by its daemon, or "left".
      steps: how many steps the run has done. A replica that comes later begins with that of the others.
      seed: a number for the order of the data, another one on each replica, on each rank of a group, and
        after each restart. Replicas come and go, so do not cut the data into a part for each: examples
        would be lost. Let each shuffle all of it, with this seed.
      run_id, replica_name: the names in use.

    Blocks until the run starts. Raises ValueError or TypeError if an argument is wrong, and
    RuntimeError if the daemon refuses the replica: the message names the reason and the cure. A mesh
    that cannot be reached is no error: the model trains alone, `status` says so, and the logger
    "weightmesh" says it once.

    One thread at a time may use a Mesh. After a fork it belongs to the parent.
    """

    def __init__(
        self,
        model,
        run_id: str | None = None,
        *,
        replica_name: str | None = None,
        replicas_min: int = 1,
        init: str = "first",
        state: Mapping | None = None,
        start_step: int = 0,
        master_weights: Callable | None = None,
        group=None,
        frozen: bool = False,
        local_steps: int | None = None,
        local_steps_from: int | None = None,
        outer_momentum: float | None = None,
        outer_rate: float | None = None,
        **options,
    ):
        if int(start_step) != start_step or start_step < 0:
            raise ValueError(f"start_step is {start_step!r}; it must be a whole number, 0 or more")
        self.status = "new"
        self.run_id = ""
        self.replica_name = ""
        self._steps = int(start_step)
        self._stop = None  # of the loop over `until`; None: the trainer counts its steps itself
        self._reached = None  # the stop of the last such loop, until the next step
        self._replicas = 0
        self._weights = _read_weights(model, frozen, group, master_weights)
        self._untraced_step = self._weights.untraced(Mesh._step)
        self._state = State(state)
        self._waiting = Waiting()
        self._replica = self._training = None  # in a group only rank 0 has them
        self._group = None
        rank = self._weights.shard or 0
        if group is not None and self._weights.shard is None:
            from ._group import Group

            self._group = Group(group, self._weights)
            self._group.equalize()
            self._waiting.each_second = self._group.show_life
            rank = self._group.rank
        options.update(run_id=run_id, replica_name=replica_name, replicas_min=replicas_min)
        local = local_steps, local_steps_from, outer_momentum, outer_rate
        self._together(lambda: self._start(init, local, options))
        self.seed = zlib.crc32(f"{self.run_id} {self.replica_name} {rank} {self.steps}".encode())

    def _start(self, init, local_steps, given):
        if init not in _INIT:
            raise ValueError(f"init is {init!r}; it may be {' or '.join(_INIT)}")
        given.setdefault("allow_different_init", _INIT[init])
        options = make_options(given, self._weights.memory, self._waiting.callback)
        if self._weights.shard is None:
            self._replica = Replica(options, self._weights, self._waiting)
        else:
            from ._shards import ShardedReplica

            self._replica = ShardedReplica(options, self._weights, self._waiting)
        self.run_id = options.run_id.decode()
        self.replica_name = options.replica_name.decode()
        local = make_local_steps(*local_steps, options.mode, self._weights, self._replica.common)
        self._training = Training(self._replica, self._weights, self._state, local, Symptoms(options))
        self._training.enter(self._steps)

    @property
    def steps(self) -> int:
        return self._steps

    def step(self, loss=None) -> Round:
        """Call it after each optimizer step: publishes the weights, and mixes those that arrived.

        With local_steps most calls do nothing, and return Round 0. So do calls in overlap and async
        while the last round is still on its way. `loss` is the step's training loss, a number or a
        tensor with one element. It tells when local steps can begin.

        Raises ValueError if the model has changed so that it does not fit the run any more.
        """
        return self._untraced_step(self, loss)

    def _step(self, loss) -> Round:
        self._state.watch()
        self._reached = None
        done = self._together(lambda: self._training.step(loss, self._stop))
        return Round(done.round, done.segments, done.arrived, done.rejoined, done.wait_seconds)

    def until(self, stop: int) -> Iterator[int]:
        """Yields `steps` until the run has done `stop` steps: `for step in mesh.until(10_000)`.

        In lockstep all replicas end such a loop together, also those that came late or paused. With
        local_steps a slower replica skips some numbers, so the others need not wait for it. The
        schedulers in `state` skip with it. Only `step` moves the count on.
        """
        try:
            while self._steps < stop:
                self._stop = stop
                yield self._steps
            self._reached = stop
        finally:
            self._stop = None

    def consensus(self, epsilon: float | None = None, timeout: float | None = None) -> bool:
        """Makes the weights of all replicas equal: call it on each of them before saving the model.

        Equal means that the mean squared distance to the average model is at most `epsilon`. By
        default that is 1e-6, or what the rounding of `wire` leaves, if that is more. Returns
        False if the replicas did not agree within `timeout` seconds, or if this one is "alone".
        Without a timeout it goes on while the replicas come closer, and a minute longer.
        After `until(stop)` it returns False at once if the others have had that consensus already.
        """
        stop = self._reached if self._stop is None else self._steps
        return self._together(lambda: self._training.agree(epsilon, timeout, stop))

    def report(self, name: str, value: float) -> None:
        """Shows a number in `weightmeshctl stats`. In a group rank 0's counts. The name "loss" also
        serves as the argument of `step` does."""
        if self._training is not None:
            self._training.report(name, value)

    def replicas(self) -> int:
        """The number of replicas in the run, this one included; 0 while it trains alone."""
        return self._replica.replicas() if self._group is None else self._replicas

    def leave(self) -> None:
        """Leaves the run in order, so that no other replica loses a part. The model stays as it is."""
        if self._replica is not None:
            self._replica.leave()
        self._weights.release()
        self.status = "left"
        self._replicas = 0

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *unused) -> None:
        self.leave()

    def _together(self, act):
        """Returns act(). In a group only rank 0 acts, and all ranks get the result and its weights."""
        if self.status == "left":
            raise ValueError("the replica has left its run: make a new Mesh")
        if self._group is not None and self._group.rank > 0:
            return self._group.follow(self._learn)
        try:
            return act() if self._group is None else self._group.lead(act, self._tell)
        finally:
            if self._training is not None:
                self.status, self._steps = self._replica.status, self._training.progress.steps
            self._state.changes.clear()

    def _tell(self):
        if self._training is None:  # an argument was wrong
            return None
        self._replicas = self._replica.replicas()
        progress = self._replica.status, self._training.progress.steps, self._replicas
        return progress, self.run_id, self.replica_name, self._state.changes

    def _learn(self, news):
        if news is not None:
            (self.status, self._steps, self._replicas), self.run_id, self.replica_name, changes = news
            self._state.repeat(changes)


def _read_weights(model, frozen, group, master_weights):
    if isinstance(model, Mapping):
        if master_weights is not None:
            raise TypeError("master_weights is for a torch.nn.Module, not for NumPy arrays")
        return ArrayWeights(model)
    if hasattr(model, "named_parameters"):
        from ._module import ModuleWeights, unwrap  # these need PyTorch
        from ._sharded_module import ShardWeights, is_sharded

        module = unwrap(model, group is not None)
        if is_sharded(module):
            return ShardWeights(module, frozen, master_weights, group)
        return ModuleWeights(module, frozen, master_weights)
    raise TypeError(
        f"the model is a {type(model).__name__}; Mesh takes a torch.nn.Module, or a mapping from "
        "names to NumPy arrays"
    )

"""Rescue: writes the model's state_dict to `weightmesh-model.pt` when the script cannot save it.

Under `weightmesh run --ddp` a machine may be lost long after the script's last checkpoint, and most
scripts save only on rank 0. So that no training is lost, this file is written:

- when a loss ends the script, unless it restarts from a checkpoint at once;
- with --keep-going, periodically and at the end, while rank 0 is lost;
- when an operator asks for a checkpoint or stops the job;
- before an error ends the script.

The *writer* is the lowest rank that is present. Under FSDP2 each rank of its machine first *offers*
its shards in a temporary file, and the writer joins them.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

All ranks first call `watch` with the model. Then each occasion has its own calls:

- Periodically, the writer calls `request_shards` until that returns True, and then
  `prepare_in_background`. Under FSDP2 the first request sets `wants_shards`. The local ranks
  exchange that flag at the start of the next step, and all answer with `offer_shards`.
- For an operator, all ranks call `help_writer`, and then the writer alone calls `write`.
- All ranks call `save_before_error`, `save_if_told`, `stand_in_for_rank_0` at the end of the
  training, and `outlast_rank_0` at the exit. These find out the rank's role themselves.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pickle
import weakref
from pathlib import Path
from typing import Any, Callable

import torch

from ..._base.folder import local_folders
from ..._base.messages import say
from ..._lifecycle.writes import Save, Writes
from ..._storage.cancellation import Cancellation
from ..._storage.capture import NoRoom, check_room
from ..._storage.entries import Saved
from ..._values.values import local_part
from ..base.daemon_client import Op
from ..collectives.agent_client import AgentClient
from ..files.rescue_file import RescueFile
from ..files.shard_files import ShardFiles

NAME = "weightmesh-model.pt"


class Rescue:
    """One rank's part. The writer writes into `folder`."""

    def __init__(self, agent: AgentClient, folder: str) -> None:
        self._agent = agent
        self.path = Path(folder, NAME)
        self._file = RescueFile(self.path)
        # The background writes of this file. The Ending sets it while the machines train.
        self.writes: Writes | None = None
        self.has_stood_in = False  # this rank has begun to write in place of rank 0
        self.wants_shards = False  # all ranks of the machine must call offer_shards
        # The shards for a periodic write and their step, from `offer_shards` until that write.
        self._offered: tuple[ShardFiles, int] | None = None
        self._is_sharded = False
        # Returns the model's state_dict. It is None if there is nothing to save.
        self._read_state: Callable[[], dict[str, Any]] | None = None
        self.holds_model = False  # it keeps the script's model alive, until `release_model`
        self._model: weakref.ref[torch.nn.Module] | None = None
        self._trained: dict[str, torch.Tensor] = {}  # the parameters that are checked for NaN
        self._step_offset = 0  # the job's step, minus the steps that this process has counted
        self._final_step: int | None = None  # of the last write at the end of the training
        self._was_told = False  # `save_if_told` has done its part

    def watch(
        self, model: torch.nn.Module | None, step_offset: int = 0, is_sharded: bool = False
    ) -> None:
        """Sets the model to save.

        It stays set after the training has ended, because rank 0 may die in its last save.
        """
        self._step_offset, self._is_sharded = step_offset, is_sharded
        self._model = weakref.ref(model) if model is not None else None
        self._read_state = model.state_dict if model is not None else None
        self.holds_model = model is not None
        named = model.named_parameters() if model is not None else ()
        self._trained = {name: each for name, each in named if each.requires_grad}

    def release_model(self) -> None:
        """Lets the script free its model. What this rank may have to save goes to the host."""
        assert self._model is not None
        model = self._model()
        assert model is not None
        writes = self._is_sharded or self._agent.local_rank == 0
        state = model.state_dict(keep_vars=True) if writes else {}
        self.holds_model = False
        self._trained = {name: state[name] for name in self._trained if name in state}
        self._read_state = functools.partial(_detached, state) if writes else None
        weakref.finalize(model, self._move_to_host, self._model).atexit = False

    def _move_to_host(self, deleted: weakref.ref[torch.nn.Module]) -> None:
        if deleted is not self._model or self._read_state is None:
            return
        state, self._read_state = self._read_state(), None
        trained, self._trained = self._trained, {}
        with contextlib.suppress(NoRoom):
            check_room(state)
            state.update({k: x.cpu() for k, x in state.items() if torch.is_tensor(x)})
            self._read_state, self._trained = state.copy, {name: state[name] for name in trained}

    def stands_in(self) -> bool:
        """Whether this rank is the writer because rank 0 is lost."""
        return self._agent.rank != 0 and self._is_writer()

    def request_shards(self) -> bool:
        """Returns whether a background write can begin now.

        If the shards are missing, it asks the local ranks to offer them at the next step.
        """
        self.wants_shards = self._is_sharded and self._offered is None
        return not self.wants_shards

    def offer_shards(self) -> None:
        self._offered = self._offer("periodic"), self._step()
        self.wants_shards = False

    def help_writer(self) -> None:
        """On the other ranks of the writer's machine: offers the shards, and awaits the `write`."""
        if self._is_sharded and self._is_on_writing_machine() and self._agent.local_rank > 0:
            with contextlib.suppress(RuntimeError):  # the writer says why
                self._offer("final").await_removal()

    def prepare_in_background(self) -> tuple[Save, bool]:
        """Returns the function that writes the file, and whether the training may go on meanwhile.

        To go on it needs a copy of the weights, for which the host may lack the memory.
        """
        self._announce_stand_in()
        if (offered := self._offered) is not None:
            self._offered = None
            return functools.partial(self._write_shards, *offered), True
        state, has_copy = self._state(), False
        # Raises NoRoom if a copy of the weights would not fit into the host's memory.
        with contextlib.suppress(NoRoom):
            check_room(state)
            state.update(
                {k: x.to("cpu", copy=True) for k, x in state.items() if torch.is_tensor(x)}
            )
            has_copy = True
        return functools.partial(self._write, state, self._step()), has_copy

    def stand_in_for_rank_0(self) -> None:
        """Writes the final model at the end of the training, unless rank 0 is there to do that."""
        # The machine of rank 0 leaves the save to the script. Each step is written only once.
        if self._agent.node_rank == 0 or self._step() == self._final_step or self._was_told:
            return
        # This machine is the lowest present one only if that of rank 0 is lost.
        if self._is_writer():
            self._announce_stand_in()
            saved = self._write_or_log_error()
            self._final_step = self._step() if saved else None  # the next call retries a failure
        elif self._is_on_writing_machine():
            self._final_step = self._step()
            self.help_writer()

    def outdate_final_model(self) -> None:
        """The model has had another update within its last step, and must be written again."""
        self._final_step = None

    def outlast_rank_0(self) -> None:
        """At the exit, keeps the model in memory until rank 0's machine has ended.

        If that dies first, the agent ends this wait, and tells the ranks to save.
        """
        agent = self._agent
        if agent.local_rank == 0:
            agent.send(agent.make_request(Op.FINISH))  # the exit barrier
        if self._is_sharded:  # the writer needs the other shards, too
            agent.request(Op.LOCAL_STEP)

    def save_before_error(self) -> None:
        """Writes the file, unless the model has not been trained at all."""
        if not self._agent.passes.step:
            return
        self.help_writer()
        if self._is_writer() and (saved := self._write_or_log_error()):
            say(f"the model's state_dict of step {saved.step} is in {saved.path}")

    def save_if_told(self) -> None:
        """Saves if the agent is ending this healthy script, which may never reach its own save."""
        if not self._was_told and self._agent.must_save():
            self._was_told = True
            if self._step() != self._final_step:
                self.save_before_error()

    def write(self) -> Saved:
        """Writes the file now.

        If that fails, it raises RuntimeError, and the earlier file stays.
        """
        # A periodic write would replace this file with an older model.
        if self.writes is not None:
            self.writes.cancel()
        if self._offered is not None:
            self._offered[0].remove()
            self._offered = None
        if self._is_sharded:
            return self._write_shards(self._offer("final"), self._step(), Cancellation())
        return self._write(self._state(), self._step(), Cancellation())

    def _step(self) -> int:
        return self._step_offset + self._agent.passes.step

    def _state(self) -> dict[str, Any]:
        assert self._read_state is not None
        return self._read_state()

    def _is_writer(self) -> bool:
        return self._is_on_writing_machine() and self._agent.local_rank == 0

    def _is_on_writing_machine(self) -> bool:
        is_lowest = self._agent.node_rank == self._agent.present_nodes[0]
        # A machine that is still joining the job has no trained weights yet.
        return self._read_state is not None and is_lowest and not self._agent.is_joining

    def _offer(self, occasion: str) -> ShardFiles:
        """Writes this rank's shards to a temporary file, for the writer.

        All local ranks derive the same name from `occasion`, the step, and `agent.generation`,
        which identifies this start of the job.
        """
        agent, folder = self._agent, self.path.parent
        folder = folder if os.access(folder, os.W_OK) else local_folders()[-1]
        name = f".weightmesh-shard-{agent.generation:x}-{agent.node_rank}-{occasion}-{self._step()}"
        files = ShardFiles(folder / name, agent.local_rank, agent.local_world_size)
        try:
            files.offer(self._state())
        except (OSError, RuntimeError) as error:
            say(f"rank {agent.rank} cannot write its shard into {folder}: {error}. Check the disk")
        return files

    def _write_shards(self, files: ShardFiles, step: int, cancellation: Cancellation) -> Saved:
        """Joins the offered shards, writes them, and removes their temporary files."""
        with contextlib.ExitStack() as stack:
            stack.callback(files.remove)
            try:
                state = files.join()
            except (OSError, RuntimeError, pickle.UnpicklingError) as error:
                raise RuntimeError(f"{self.path} is not written: {error}") from None
            return self._write(state, step, cancellation)

    def _announce_stand_in(self) -> None:
        if not self.has_stood_in:
            self.has_stood_in = True
            say(
                "rank 0 is lost, so the script's own files will be missing. The others train on, "
                f"and this machine keeps their model's state_dict in {self.path}"
            )

    def _write_or_log_error(self) -> Saved | None:
        try:
            return self.write()
        except RuntimeError as error:
            say(str(error))
            return None

    def _write(self, state: dict[str, Any], step: int, cancellation: Cancellation) -> Saved:
        """Raises RuntimeError for a model with NaN, which must not replace a good file."""
        values = (state.get(name, local_part(each)) for name, each in self._trained.items())
        if not all(each.cpu().isfinite().all() for each in values):
            raise RuntimeError(
                f"{self.path} is not written, because the weights hold NaN or infinity"
            )
        return self._file.write(state, step, cancellation)


def _detached(state: dict[str, Any]) -> dict[str, Any]:
    return {name: each.detach() if torch.is_tensor(each) else each for name, each in state.items()}

"""MeshCallback for PyTorch Lightning, which makes a Trainer one replica of a run.

A *run* is one model's training on several machines. Each has a copy, a *replica*, and all share the
run's step. The callback forwards Lightning's hooks to a Fit (_lightning_fit.py), which

- syncs after each optimizer step;
- does a global average before Lightning validates or saves;
- moves the Trainer's counters when the run's step jumps, as after a join;
- saves on signals and stops, and leaves a *marker* file from which the next `fit` resumes.
"""

from __future__ import annotations

import signal
from typing import Any

from .._mesh.mesh import Mesh
from .._ranks.process_group import world_ranks
from . import _time_limit
from ._framework_replica import Record, Settings, check_options
from ._lightning_fit import Fit
from ._lightning_package import pl
from ._lightning_resume import take_sigterm, use_resume_marker
from ._resume_marker import ResumeMarker, first_rates, scale_rates

__all__ = ["MeshCallback"]


class MeshCallback(pl.Callback):
    """Makes a Trainer a replica. Takes the arguments of weightmesh.Mesh.

        Trainer(callbacks=[MeshCallback(run_id="gpt-7", replicas_min=4)], ...)

    The processes of one Trainer are one replica. The Trainer's step and epoch are the run's, and
    it validates and saves the common model. With average_checkpoints=False a checkpoint between
    two validations holds the replica's own weights, and costs no traffic and no wait. Each replica
    shuffles with a seed of its own, unless own_order is False. With own_order=True it also shuffles
    a sampler that has no seed. Replicas may share a folder.

    At an operator's stop, SIGTERM or Ctrl-C the Trainer saves, and `fit` ends the script. The next
    `fit` without a ckpt_path goes on from there.

    Attributes:
      mesh: the Mesh, from the beginning of the training on.
    """

    mesh: Mesh

    def __init__(
        self,
        run_id: str | None = None,
        *,
        average_checkpoints: bool = True,
        own_order: bool | None = None,
        **options: Any,
    ) -> None:
        check_options(options)
        self._settings = Settings({"run_id": run_id, **options}, average_checkpoints, own_order)
        self._record: Record | None = None  # the Mesh's state, from a checkpoint or the last fit
        self._training: Fit | None = None
        self._marker: ResumeMarker | None = None  # of the present call of Trainer.fit
        self._rates: list[float] = []  # the script's learning rates

    def state_dict(self) -> dict[str, Any]:
        record = self._record if self._training is None else self._training.record()
        return {"record": record} if record else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._record = state_dict.get("record")

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        def make(folder: str, name: str) -> ResumeMarker:
            self._marker = ResumeMarker(folder, name, pl_module, world_ranks(trainer.world_size))
            return self._marker

        if stage == "fit":
            self._marker, settings = None, self._settings
            use_resume_marker(trainer, make, settings.options["run_id"] or "", settings.start_over)

    def on_fit_start(self, trainer: pl.Trainer, *unused: object) -> None:
        self._rates = first_rates(trainer.optimizers)  # before a checkpoint replaces them
        # Where Lightning sees Slurm, it saves and requeues by a handler of its own.
        cluster: Any = trainer._accelerator_connector.cluster_environment
        if not getattr(cluster, "auto_requeue", False):
            # SIGUSR1 announces Slurm's time limit. It then makes the Trainer save and stop.
            _time_limit.watch()
        elif cluster.requeue_signal == signal.SIGUSR1:
            _time_limit.leave_to_framework()

    def on_train_start(self, trainer: pl.Trainer, *unused: object) -> None:
        # A checkpoint has been loaded by now.
        marker = self._marker
        if marker is not None:
            schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
            scale_rates(marker.rate_factors(self._rates), trainer.optimizers, schedulers)
        # Removes Lightning's SIGTERM handler, which would exit without a checkpoint.
        take_sigterm(trainer)
        self._training = Fit(trainer, self._settings, self._record, marker)
        self.mesh = self._training.mesh

    def on_train_epoch_start(self, *unused: object) -> None:
        if self._training is not None:
            self._training.give_own_data_order()

    def on_train_batch_start(self, *unused: object) -> None:
        if self._training is not None:
            self._training.follow_run(is_before_batch=True)

    def on_train_batch_end(
        self, trainer: pl.Trainer, module: pl.LightningModule, outputs: Any, *unused: object
    ) -> None:
        if self._training is not None:
            self._training.end_batch(outputs.get("loss") if isinstance(outputs, dict) else outputs)

    def on_validation_start(self, *unused: object) -> None:
        if self._training is not None:
            self._training.average()

    def on_validation_batch_end(self, *unused: object) -> None:
        if self._training is not None:
            self._training.end_validation_batch()

    def on_train_epoch_end(self, *unused: object) -> None:
        if self._training is not None:
            self._training.end_epoch()

    def on_train_end(self, *unused: object) -> None:
        if self._training is not None:
            self._training.finish()
        self._leave()

    def on_fit_end(self, *unused: object) -> None:
        marker, self._marker = self._marker, None
        if marker is not None:
            marker.finish()

    def on_exception(self, *unused: object) -> None:
        self._marker = None
        try:
            if self._training is not None:
                self._training.abort()
        finally:
            self._leave()

    def _leave(self) -> None:
        training, self._training = self._training, None
        if training is not None:
            self._record = training.record()
            training.leave()

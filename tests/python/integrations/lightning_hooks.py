"""The callbacks and plugins through which the tests act on a Lightning Trainer.

The tests of weightmesh's Lightning callback use them to send a signal at a chosen step, and to run
two ranks that the test has started itself.
"""

import lightning
from integrations.frameworks import signal_all
from lightning.pytorch.plugins.environments import LightningEnvironment


class TimeLimit(lightning.Callback):
    """Sends SIGUSR1 before the third step, as Slurm does when a job's time limit is near."""

    def on_train_batch_start(self, trainer, *unused):
        if trainer.global_step == 2:
            signal_all()


class Ranks(LightningEnvironment):
    """A cluster environment for ranks that the test starts, so Lightning starts none."""

    creates_processes_externally = True

    def __init__(self, rank):
        super().__init__()
        self.local_rank = lambda: rank


class Hooks:
    """Lightning's versions of the hooks that the shared cases in endings.py need."""

    CTRL_C = SystemExit  # Lightning turns KeyboardInterrupt into this

    def before_step(self, step, act):
        def hook(trainer, *unused):
            if trainer.global_step + 1 == step:
                act()

        return lightning.pytorch.callbacks.LambdaCallback(on_train_batch_start=hook)

    def in_evaluation(self, step, act):
        hook = lightning.pytorch.callbacks.LambdaCallback(on_validation_start=lambda *_: act())
        return {"val_check_interval": step}, hook

    def rate_in(self, found, step):
        return found.steps[step][2][0]

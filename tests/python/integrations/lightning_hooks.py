"""The callbacks and plugins through which the tests act on a Lightning Trainer."""

import lightning
from integrations.frameworks import signal_all
from lightning.pytorch.plugins.environments import LightningEnvironment


class TimeLimit(lightning.Callback):
    def on_train_batch_start(self, trainer, *unused):
        if trainer.global_step == 2:
            signal_all()


class Ranks(LightningEnvironment):
    """The test has started two processes."""

    creates_processes_externally = True

    def __init__(self, rank):
        super().__init__()
        self.local_rank = lambda: rank


class Hooks:
    """What Endings needs."""

    CTRL_C = SystemExit  # Lightning makes that of KeyboardInterrupt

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

"""A classifier for transformers or Lightning. It knows nothing of weightmesh, and takes notes."""

import gc
import os

import torch
import torch.nn.functional as F
from dealt_notes import MACHINE, TEST_ROWS, S, freeze_if_due, note, on_pass


def make_rows(count, seed):
    points = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return [{"x": x, "labels": x[:3].argmax(), "row": k} for k, x in enumerate(points)]


TRAIN = make_rows(S.rows, 1 + (MACHINE if S.has_own_data else 0))
TEST = make_rows(TEST_ROWS, 0)


def make_network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 3))


@torch.no_grad()
def note_evaluation(step, network, reported):
    """Notes the framework's loss beside the true one of these weights."""
    points, labels = (torch.stack([each[key] for each in TEST]) for key in ("x", "labels"))
    note("evaluation", [step, float(reported), F.cross_entropy(network(points), labels).item()])


def train_with_transformers():
    import transformers

    class Model(transformers.PreTrainedModel):
        def __init__(self):
            super().__init__(transformers.PretrainedConfig())
            self.post_init()
            self.network = make_network()

        def forward(self, x, labels, row):
            logits, step = self.network(x), trainer.state.global_step
            if self.training:
                on_pass(step, row, trainer.optimizer.param_groups[0]["lr"])
            else:
                freeze_if_due("freeze", step)
            return {"loss": F.cross_entropy(logits, labels), "logits": logits}

    class Watch(transformers.TrainerCallback):
        def on_train_begin(self, *unused, **unused_too):
            note("ready", [int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])])

        def on_evaluate(self, args, state, control, metrics, **unused):
            note_evaluation(state.global_step, trainer.model.network, metrics["eval_error"])

        def on_log(self, args, state, control, logs, **unused):
            if "loss" in logs:
                note("loss", [state.global_step, logs["loss"]])

    def measure(result):
        logits, labels = torch.tensor(result.predictions), torch.tensor(result.label_ids)
        return {"error": F.cross_entropy(logits, labels).item()}

    options = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        num_train_epochs=S.epochs,
        learning_rate=0.02,
        per_device_train_batch_size=S.batch,
        gradient_accumulation_steps=S.passes,
        dataloader_num_workers=S.workers,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=S.evaluation_steps,
        save_steps=S.evaluation_steps,
        load_best_model_at_end=S.keeps_best,
        greater_is_better=S.keeps_best or None,  # so the best model is an early one
    )
    trainer = transformers.Trainer(
        Model(), options, train_dataset=TRAIN, eval_dataset=TEST, compute_metrics=measure
    )
    trainer.add_callback(Watch())
    trainer.train()
    predicted = torch.tensor(trainer.predict(TEST).predictions)
    true = trainer.model.network(torch.stack([each["x"] for each in TEST]))
    note("wrong", int((predicted - true).abs().max() > 1e-4))
    note("best", [trainer.state.best_metric, trainer.evaluate()["eval_loss"]])
    trainer.save_model("final")


def train_with_lightning():
    import lightning.pytorch as pl

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network, self.errors = make_network(), []

        def configure_model(self):
            if S.is_sharded and self.device_mesh is not None:
                from torch.distributed.fsdp import fully_shard

                fully_shard(self.network, mesh=self.device_mesh["data_parallel"])

        def on_train_start(self):
            note("ready", [self.global_rank, self.trainer.world_size])

        def training_step(self, batch):
            loss = F.cross_entropy(self.network(batch["x"]), batch["labels"])
            on_pass(
                self.global_step, batch["row"], self.trainer.optimizers[0].param_groups[0]["lr"]
            )
            self.log("loss", loss, on_step=S.logs_each_step, on_epoch=True, sync_dist=True)
            return loss

        def validation_step(self, batch):
            logits = self.network(batch["x"])
            freeze_if_due("freeze", self.global_step)
            self.errors.append(F.cross_entropy(logits, batch["labels"], reduction="sum"))
            self.log("error", self.errors[-1] / len(logits), batch_size=len(logits), sync_dist=True)

        def on_validation_epoch_end(self):
            note("summed", float(self.all_gather(sum(self.errors)).sum() / TEST_ROWS))
            self.errors.clear()

        def on_validation_end(self):
            note_evaluation(self.global_step, self.network, self.trainer.callback_metrics["error"])

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
            steps = self.trainer.estimated_stepping_batches
            schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: 1 - k / steps)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = pl.Trainer(
        accelerator="cpu",
        strategy=pl.strategies.ModelParallelStrategy(
            data_parallel_size=int(os.environ["WORLD_SIZE"]), tensor_parallel_size=1
        )
        if S.is_sharded
        else "ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        max_epochs=S.epochs,
        accumulate_grad_batches=S.passes,
        num_sanity_val_steps=0,
        default_root_dir="out",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = torch.utils.data.DataLoader
    train = loader(TRAIN, S.batch, shuffle=True, num_workers=S.workers)
    trainer.fit(Model(), train, loader(TEST, 10))
    gc.collect()  # frees the DDP wrapper, as Lightning's teardown does on a GPU
    trainer.save_checkpoint("final/model.ckpt")


{"transformers": train_with_transformers, "lightning": train_with_lightning}[S.framework]()
note("done", int(os.environ["RANK"]))

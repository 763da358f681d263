"""A callback that takes the Trainer of transformers into the mesh. Copy MeshCallback into your project.

    client/python/examples/run.sh -n 2 with_transformers.py
"""
import os
import secrets
import tempfile

import torch
import transformers

import weightmesh
from char_gpt import LENGTH, SYMBOLS, draw_batch, read_texts


class MeshCallback(transformers.TrainerCallback):
    """Takes the arguments of weightmesh.Mesh. The processes of one Trainer are one replica.

    A callback does not get the loss of each step. So with local_steps, give local_steps_from.
    """

    def __init__(self, **options):
        self.options = options

    def on_train_begin(self, args, state, control, model, lr_scheduler, **unused):
        group = torch.distributed.group.WORLD if args.world_size > 1 else None
        self.mesh = weightmesh.Mesh(
            model, state={"lr": lr_scheduler}, group=group, start_step=state.global_step, **self.options
        )

    def on_step_end(self, args, state, control, **unused):
        self.mesh.step()
        if self.mesh.steps >= state.max_steps:  # a late replica ends with the others
            control.should_training_stop = True
            self.mesh.consensus()  # before the Trainer saves its last checkpoint

    def on_train_end(self, args, state, control, **unused):
        self.mesh.leave()


def main():
    # Each replica is a Trainer of its own, so transformers must not see the ranks that run.sh sets.
    rank, replicas = os.environ.pop("RANK", "0"), int(os.environ.pop("WORLD_SIZE", 1))
    os.environ.pop("LOCAL_RANK", None)
    learn, test = read_texts()
    extracts = learn.unfold(0, LENGTH, LENGTH).long()
    shape = dict(vocab_size=SYMBOLS, n_positions=LENGTH, n_embd=64, n_layer=2, n_head=2)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**shape, bos_token_id=0, eos_token_id=0))
    callback = MeshCallback(run_id="transformers", replica_name=rank, replicas_min=replicas)
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            max_steps=40,
            learning_rate=5e-3,
            gradient_accumulation_steps=2,
            seed=secrets.randbits(31),  # with the default, all replicas would read the same batches
            disable_tqdm=True,
            report_to="none",
        )
        data = torch.utils.data.StackDataset(input_ids=extracts, labels=extracts)
        transformers.Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
    letters, _ = draw_batch(test, 100, torch.Generator().manual_seed(5))
    loss = model.cpu().eval()(letters, labels=letters).loss.item()
    print(f"{callback.mesh.steps} steps, test loss {loss:.3f}")


if __name__ == "__main__":
    main()

"""The Trainer of transformers in the mesh. The callback is all that it needs.

    weightmesh run --local 2 with_transformers.py
"""
import os
import tempfile

import torch
import transformers

from char_gpt import LENGTH, SYMBOLS, draw_batch, read_texts
from weightmesh.integrations.transformers import MeshCallback


def main():
    # Each replica is a Trainer of its own, so transformers must not see the ranks that run.sh sets.
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        os.environ.pop(name, None)
    learn, test = read_texts()
    extracts = learn.unfold(0, LENGTH, LENGTH).long()
    shape = dict(vocab_size=SYMBOLS, n_positions=LENGTH, n_embd=64, n_layer=2, n_head=2)
    torch.manual_seed(1)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**shape, bos_token_id=0, eos_token_id=0))
    callback = MeshCallback(local_steps="auto")
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            max_steps=40,
            learning_rate=5e-3,
            gradient_accumulation_steps=2,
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

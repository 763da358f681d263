"""Trains TRL's three trainers on rows of unequal length, and notes their training logs.

The learning rate is 0, so the logs must be the same under any launcher.
"""

import json
import os

import datasets
import tokenizers
import torch
import transformers
import trl

WORDS = "pad", "end", "a", "b", "c", "d"
core = tokenizers.Tokenizer(tokenizers.models.WordLevel({x: k for k, x in enumerate(WORDS)}, "pad"))
core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
words = transformers.PreTrainedTokenizerFast(
    tokenizer_object=core, pad_token="pad", eos_token="end"
)
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 1}
config = transformers.LlamaConfig(
    vocab_size=8, num_hidden_layers=1, num_labels=1, pad_token_id=0, initializer_range=1.0, **sizes
)
options = {
    "output_dir": "out",
    "use_cpu": True,
    "bf16": False,
    "report_to": "none",
    "disable_tqdm": True,
    "save_strategy": "no",
    "learning_rate": 0.0,
    "max_steps": 5,
    "logging_steps": 2,
    "per_device_train_batch_size": 1,
    "gradient_accumulation_steps": 2,
    "gradient_checkpointing": False,
}


def text(k):
    return " " + " ".join(WORDS[2 + k * n % 4] for n in range(1 + k % 7)) + " "


def data(row):
    rows = datasets.Dataset.from_list([row(k) for k in range(40)])
    return {"train_dataset": rows, "processing_class": words}


def model(kind=transformers.LlamaForCausalLM):
    torch.manual_seed(0)
    return kind(config)


class LogsAlone(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **unused):
        if state.is_world_process_zero:
            trainer.log({"own": 1.0})


pairs = data(lambda k: {"prompt": "a b", "chosen": text(k), "rejected": text(k + 3)})
texts = data(lambda k: {"text": text(k)})
judge = transformers.LlamaForSequenceClassification
for name, make in {
    "sft": lambda: trl.SFTTrainer(model(), trl.SFTConfig(**options), **texts),
    "dpo": lambda: trl.DPOTrainer(model(), model(), trl.DPOConfig(**options), **pairs),
    "reward": lambda: trl.RewardTrainer(model(judge), trl.RewardConfig(**options), **pairs),
}.items():
    trainer = make()
    trainer.add_callback(LogsAlone)
    trainer.train()
    with open(f"{os.environ['NOTES']}/{os.environ['RANK']}.notes", "a") as file:
        print(json.dumps([name, trainer.state.log_history[-3:]]), file=file)

"""A tiny Llama for TRL's SFTTrainer, or for transformers with FSDP2, which needs GPUs.

It knows nothing of weightmesh, and notes what it does. A row is its own number, and then a count
that the model can learn to continue.
"""

import os

import torch
import transformers
from dealt_notes import TEST_ROWS, S, freeze_if_due, note, on_pass

WORDS = 64


def make_rows(count):
    rows = ([*divmod(k, WORDS), *((k + n) % WORDS for n in range(1, 7))] for k in range(count))
    return [{"input_ids": each, "labels": each} for each in rows]


def before_pass(model, unused, inputs):
    step, tokens = trainer.state.global_step, inputs["input_ids"]
    if model.training:
        rate = trainer.optimizer.param_groups[0]["lr"]
        on_pass(step, tokens[:, 0] * WORDS + tokens[:, 1], rate)
    else:
        freeze_if_due("freeze", step)


def true_loss():
    tokens = torch.tensor([each["input_ids"] for each in make_rows(TEST_ROWS)], device=model.device)
    with torch.no_grad():
        return model(input_ids=tokens, labels=tokens).loss.item()


class Watch(transformers.TrainerCallback):
    def on_train_begin(self, *unused, **unused_too):
        note("ready", [int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])])

    def on_evaluate(self, args, state, control, metrics, **unused):
        note("evaluation", [state.global_step, metrics["eval_loss"], true_loss()])


def make_sft_trainer():
    import datasets
    import tokenizers
    import trl

    core = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(k): k for k in range(WORDS)}, "0"))
    words = transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, pad_token="0", eos_token="1"
    )
    config = trl.SFTConfig(use_cpu=True, bf16=False, gradient_checkpointing=False, **options)
    rows = {name: datasets.Dataset.from_list(each) for name, each in data.items()}
    return trl.SFTTrainer(model, config, processing_class=words, **rows)


def make_sharded_trainer():
    import gpus  # noqa: F401

    sharding = {"version": 2, "transformer_layer_cls_to_wrap": ["LlamaDecoderLayer"]}
    config = transformers.TrainingArguments(fsdp=True, fsdp_config=sharding, **options)
    return transformers.Trainer(model, config, **data)


options = {
    "output_dir": "out",
    "report_to": "none",
    "disable_tqdm": True,
    "num_train_epochs": S.epochs,
    "learning_rate": 0.01,
    "per_device_train_batch_size": S.batch,
    "gradient_accumulation_steps": S.passes,
    "logging_steps": 10,
    "eval_strategy": "steps",
    "eval_steps": S.evaluation_steps,
    "save_steps": S.evaluation_steps,
}
data = {"train_dataset": make_rows(S.rows), "eval_dataset": make_rows(TEST_ROWS)}
torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 1}
model = transformers.LlamaForCausalLM(
    transformers.LlamaConfig(vocab_size=WORDS, num_hidden_layers=1, **sizes)
)
model.register_forward_pre_hook(before_pass, with_kwargs=True)
trainer = make_sft_trainer() if S.framework == "trl" else make_sharded_trainer()
trainer.add_callback(Watch())
trainer.train()
trainer.save_model("final")
note("done", int(os.environ["RANK"]))

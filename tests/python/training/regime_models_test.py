"""Tests that real pretrained models are told apart from new ones. It downloads three models.

With "auto", weightmesh inspects the initial weights to choose the outer optimizer's settings, its
*regime*. Only freshly initialized weights may select pretraining. A pretrained model must not, even
with a new head or LoRA adapters.
"""

import unittest

import torch
import transformers
from training.regime_test import ADAPTIVE, PRETRAINING, RegimeTest
from transformers import AutoModel

MINILM = "sentence-transformers/all-MiniLM-L6-v2"


class PublicModels(RegimeTest):
    def test_pretrained_weights_differ_from_new_ones_of_the_same_architecture(self):
        for name in MINILM, "distilbert/distilgpt2", "microsoft/resnet-50":
            model = AutoModel.from_pretrained(name)
            self.assertEqual(self.regime_of(model), ADAPTIVE, name)
            self.assertEqual(self.regime_of(AutoModel.from_config(model.config)), PRETRAINING, name)

    def test_a_new_head_is_no_new_model(self):
        kind = transformers.AutoModelForSequenceClassification
        self.assertEqual(self.regime_of(kind.from_pretrained(MINILM, num_labels=5000)), ADAPTIVE)

    def test_nor_is_lora(self):
        model = AutoModel.from_pretrained(MINILM).requires_grad_(False)
        for layer in model.encoder.layer:
            layer.output.lora_a = torch.nn.Linear(1536, 128, bias=False)
            layer.output.lora_b = torch.nn.Linear(128, 384, bias=False)
            torch.nn.init.zeros_(layer.output.lora_b.weight)
        self.assertEqual(self.regime_of(model), ADAPTIVE)


if __name__ == "__main__":
    unittest.main()

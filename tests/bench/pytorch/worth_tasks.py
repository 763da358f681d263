"""The models of worth.py, each with its data and the recipe that is best for DDP."""

from __future__ import annotations

import collections
import pathlib
import random
import re
import sysconfig
from typing import Callable, NamedTuple, Union

import char_gpt
import torch
from torch import Tensor, nn
from worth_llama import Llama

CONTEXT = 8  # letters from which the model `letters` guesses the next
STRETCH = 24  # symbols in an example of `lstm` and `lora`
WORDS, WORDS_WIDTH = 4096, 384  # of the model `words`
TOKENS = 50_257  # of GPT-2
USERS = 8192  # and as many items, for the model `recommender`
DISTILGPT2 = "distilbert/distilgpt2"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = "asyncio", "email", "http", "importlib", "logging", "multiprocessing", "unittest", "xml"

Rows = tuple[Tensor, Tensor]  # inputs and their labels
Data = Union[Tensor, Rows]


class Task(NamedTuple):
    """`data` makes tensors to learn from and to test on. `draw` takes a batch from one of them."""

    model: Callable[[], nn.Module]
    data: Callable[[], tuple[Data, Data]]
    draw: Callable[[Data, int, torch.Generator], tuple[Tensor, Tensor]]  # gives inputs and labels
    loss: Callable[[nn.Module, Tensor, Tensor], Tensor]
    steps: int
    batch: int  # of all replicas together
    rate: float  # the peak learning rate
    tested: int  # the number of examples in the test
    is_pretrained: bool = False
    clips: bool = True  # whether the gradients' norm is clipped

    def rate_share(self, step: int, steps: int) -> float:
        if not self.is_pretrained:
            return float(char_gpt.learning_rate(step / steps))
        return min((step + 1) / (0.1 * steps), (steps - step) / (0.9 * steps))


def _texts() -> tuple[Tensor, Tensor]:
    learn, test = char_gpt.read_texts()
    return learn, test


def _classes_loss(model: nn.Module, inputs: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(inputs), labels)


def _draw_rows(rows: Rows, count: int, rng: torch.Generator) -> tuple[Tensor, Tensor]:
    inputs, labels = rows
    chosen = torch.randperm(len(labels), generator=rng)[:count]
    return inputs[chosen], labels[chosen]


def _letters() -> nn.Module:
    return nn.Sequential(
        nn.Embedding(char_gpt.SYMBOLS, 16),
        nn.Flatten(),
        nn.Linear(16 * CONTEXT, 128),
        nn.GELU(),
        nn.Linear(128, char_gpt.SYMBOLS),
    )


def _draw_letters(text: Tensor, count: int, rng: torch.Generator) -> tuple[Tensor, Tensor]:
    begins = torch.randint(len(text) - CONTEXT, (count, 1), generator=rng)
    letters = text[begins + torch.arange(CONTEXT + 1)].long()
    return letters[:, :-1], letters[:, -1]


def _student() -> nn.Module:
    return nn.Sequential(nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 10))


def _teacher() -> tuple[Tensor, Tensor]:
    """A linear classifier that labels random points. Each batch is new, so the test shares it."""
    weights = torch.randn(32, 10, generator=torch.Generator().manual_seed(0))
    return weights, weights


def _draw_points(teacher: Tensor, count: int, rng: torch.Generator) -> tuple[Tensor, Tensor]:
    points = torch.randn(count, len(teacher), generator=rng)
    return points, (points @ teacher).argmax(1)


def _draw_by_site(teacher: Tensor, count: int, rng: torch.Generator) -> tuple[Tensor, Tensor]:
    """Row k has a class that equals k modulo 4. So each of four replicas sees only its own."""
    points, labels = _draw_points(teacher, 4 * count, rng)
    sites = [(labels % 4 == site).nonzero()[: count // 4, 0] for site in range(4)]
    rows = torch.stack(sites, dim=1).flatten()
    return points[rows], labels[rows]


class _Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(char_gpt.SYMBOLS, 32)
        self.lstm = nn.LSTM(32, 128, batch_first=True)
        self.head = nn.Linear(128, char_gpt.SYMBOLS)

    def forward(self, letters: Tensor) -> Tensor:
        return self.head(self.lstm(self.embedding(letters))[0]).transpose(1, 2)


def _draw_stretches(text: Tensor, count: int, rng: torch.Generator) -> tuple[Tensor, Tensor]:
    begins = torch.randint(len(text) - STRETCH, (count, 1), generator=rng)
    symbols = text[begins + torch.arange(STRETCH + 1)].long()
    return symbols[:, :-1], symbols[:, 1:]


def _words_gpt(width: int = WORDS_WIDTH, words: int = WORDS) -> nn.Module:
    """By default 5.1 million weights, and matrices of several tiles of a global model."""
    model = char_gpt.GPT(width, layers=2, heads=max(width // 64, 2))
    model.letters = nn.Embedding(words, width)
    model.output = nn.Linear(width, words, bias=False)
    model.output.weight = model.letters.weight
    nn.init.normal_(model.letters.weight, std=0.02)
    return model


def _words() -> tuple[Tensor, Tensor]:
    """Words, signs and indented line breaks. 0 stands for all the rare ones."""
    word = re.compile(rb"[A-Z]?[a-z]+|[A-Z]+|\n *|\S")
    texts = [word.findall(each.numpy().tobytes()) for each in _texts()]
    common = collections.Counter(texts[0]).most_common(WORDS - 1)
    numbers = {each: k + 1 for k, (each, _) in enumerate(common)}
    learn, test = (torch.tensor([numbers.get(each, 0) for each in text]) for text in texts)
    return learn, test


class _Recommender(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.users, self.items = nn.Embedding(USERS, 32), nn.Embedding(USERS, 32)
        for table in self.users, self.items:
            nn.init.normal_(table.weight, std=0.05)

    def forward(self, pairs: Tensor) -> Tensor:
        score = (self.users(pairs[:, 0]) * self.items(pairs[:, 1])).sum(1)
        return torch.stack([torch.zeros_like(score), score], 1)


def _tastes() -> tuple[Tensor, Tensor]:
    """The hidden factors of users and items. Each batch is new, so the test can share them."""
    factors = torch.randn(2, USERS, 8, generator=torch.Generator().manual_seed(0))
    return factors, factors


def _draw_clicks(factors: Tensor, count: int, rng: torch.Generator) -> tuple[Tensor, Tensor]:
    """Users and items follow Zipf's law, and the popular ones are spread over the table."""
    pairs = (USERS ** torch.rand(count, 2, generator=rng)).long() * 7919 % USERS
    liking = (factors[0, pairs[:, 0]] * factors[1, pairs[:, 1]]).sum(1).sigmoid()
    return pairs, torch.bernoulli(liking, generator=rng).long()


def _lora() -> nn.Module:
    import peft
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    base = transformers.GPT2LMHeadModel.from_pretrained(DISTILGPT2)
    return peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=32, fan_in_fan_out=True))


def _tokens() -> tuple[Tensor, Tensor]:
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(DISTILGPT2, model_max_length=10**9)
    texts = (" ".join(bytes(each[:1_500_000].tolist()).decode().split()) for each in _texts())
    learn, test = (torch.tensor(tokenizer.encode(each)) for each in texts)
    return learn, test


def _tokens_loss(model: nn.Module, inputs: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(inputs).logits.flatten(0, 1), labels.flatten())


def _resnet() -> nn.Module:
    import timm

    return timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)


def _digits() -> tuple[Rows, Rows]:
    """scikit-learn's digits at 32 x 32, each three times with another shift and noise."""
    from sklearn.datasets import load_digits

    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    large = nn.functional.interpolate(pixels.float().view(-1, 1, 8, 8) / 8 - 1, 24, mode="bilinear")
    framed = nn.functional.pad(large, [5] * 4, value=-1)
    rng = torch.Generator().manual_seed(0)
    parts = []
    for rows in torch.randperm(len(labels), generator=rng).split(1400):
        chosen = rows.repeat(3)
        corners = torch.randint(3, (len(chosen), 2), generator=rng).tolist()
        cuts = [framed[k, :, y : y + 32, x : x + 32] for k, (y, x) in zip(chosen, corners)]
        noisy = torch.stack(cuts) + 0.1 * torch.randn(len(cuts), 1, 32, 32, generator=rng)
        parts.append((noisy.expand(-1, 3, -1, -1), labels[chosen]))
    return parts[0], parts[1]


class _MiniLM(nn.Module):
    """Its first three layers, and a new head on the mean of the tokens."""

    def __init__(self) -> None:
        import transformers

        super().__init__()
        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()
        self.encoder = transformers.BertModel.from_pretrained(
            MINILM, num_hidden_layers=3, add_pooling_layer=False
        )
        self.head = nn.Linear(self.encoder.config.hidden_size, len(PACKAGES))

    def forward(self, tokens: Tensor) -> Tensor:
        present = tokens != 0
        states = self.encoder(tokens, attention_mask=present).last_hidden_state
        return self.head((states * present[..., None]).sum(1) / present.sum(1, keepdim=True))


def _source_lines() -> tuple[Rows, Rows]:
    """The first 16 tokens of long lines in Python's library. The label is their package."""
    import transformers

    rng = random.Random(0)
    label_of = {}
    for label, package in enumerate(PACKAGES):
        files = pathlib.Path(sysconfig.get_path("stdlib"), package).rglob("*.py")
        lines = {line.strip() for file in files for line in file.read_text().splitlines()}
        long_lines = sorted(line for line in lines if len(line) >= 40)
        rng.shuffle(long_lines)
        label_of.update((line, label) for line in long_lines[:1200])
    shuffled = rng.sample(sorted(label_of), len(label_of))
    tokenize = transformers.AutoTokenizer.from_pretrained(MINILM)
    cut = tokenize(shuffled, max_length=16, truncation=True, padding="max_length")
    tokens, labels = torch.tensor(cut.input_ids), torch.tensor([label_of[x] for x in shuffled])
    return (tokens[768:], labels[768:]), (tokens[:768], labels[:768])


def _gpt_task(
    model: Callable[[], nn.Module], data: Callable[[], tuple[Data, Data]], **recipe: float
) -> Task:
    """A task for a language model whose forward pass returns the loss."""
    return Task(model, data, draw=char_gpt.draw_batch, loss=nn.Module.__call__, **recipe)


TASKS = {
    "letters": Task(
        _letters,
        _texts,
        _draw_letters,
        _classes_loss,
        steps=1000,
        batch=256,
        rate=0.04,
        tested=20_000,
        clips=False,
    ),
    "student": Task(
        _student,
        _teacher,
        _draw_points,
        _classes_loss,
        steps=200,
        batch=256,
        rate=0.003,
        tested=20_000,
        clips=False,
    ),
    "sites": Task(
        _student,
        _teacher,
        _draw_by_site,
        _classes_loss,
        steps=600,
        batch=128,
        rate=0.003,
        tested=20_000,
        clips=False,
    ),
    "gpt": _gpt_task(char_gpt.GPT, _texts, steps=960, batch=48, rate=0.005, tested=1000),
    "words": _gpt_task(_words_gpt, _words, steps=480, batch=8, rate=0.0015, tested=256),
    "narrow": _gpt_task(
        lambda: _words_gpt(width=64), _words, steps=2000, batch=16, rate=0.005, tested=256
    ),
    "llama": _gpt_task(lambda: Llama(WORDS), _words, steps=100, batch=8, rate=0.0008, tested=256),
    "tokens": _gpt_task(
        lambda: _words_gpt(width=32, words=TOKENS),
        _tokens,
        steps=400,
        batch=4,
        rate=0.005,
        tested=64,
    ),
    "recommender": Task(
        _Recommender,
        _tastes,
        _draw_clicks,
        _classes_loss,
        steps=800,
        batch=1024,
        rate=0.02,
        tested=100_000,
        clips=False,
    ),
    "lstm": Task(
        _Recurrent,
        _texts,
        _draw_stretches,
        _classes_loss,
        steps=800,
        batch=32,
        rate=0.02,
        tested=2000,
    ),
    "lora": Task(
        _lora,
        _tokens,
        _draw_stretches,
        _tokens_loss,
        steps=80,
        batch=4,
        rate=2e-3,
        tested=128,
        is_pretrained=True,
    ),
    "resnet18": Task(
        _resnet,
        _digits,
        _draw_rows,
        _classes_loss,
        steps=60,
        batch=64,
        rate=3e-3,
        tested=1191,
        is_pretrained=True,
    ),
    "minilm": Task(
        _MiniLM,
        _source_lines,
        _draw_rows,
        _classes_loss,
        steps=90,
        batch=32,
        rate=2e-4,
        tested=768,
        is_pretrained=True,
    ),
}

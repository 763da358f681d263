"""The methods that are compared, and what the paper reports for them."""
from typing import NamedTuple, Optional

WORKERS = (8, 16, 32, 64)
ROUNDS = 280


class Method(NamedTuple):
    name: str  # on the command line, and in files
    title: str
    options: str  # of letter_trainer
    # ImageNet top-1 accuracy of ResNet-50 in %, for WORKERS (doi 10.1002/cpe.7508, batch 86,016).
    paper: tuple = ()
    groups: Optional[int] = None  # the workers form so many replicas; None: each is one
    # The sweep that gives its learning rate, as (name, workers). Only for methods whose averaged
    # gradients do not depend on the number of workers.
    tuned_as: Optional[tuple] = None

    @property
    def uses_daemons(self):
        return "--method" not in self.options


ALL_REDUCE = Method(
    "allreduce",
    "All-reduce",
    "--method=allreduce",
    paper=(75.67, 75.66, 75.66, 75.62),
    tuned_as=("allreduce", 8),
)
CROSSOVER = Method("crossover", "Crossover", "--schedule=derangement", (75.73, 75.39, 75.12, 74.06))
# Each segment is padded to a multiple of 1 KiB. With 17 segments, four int8 copies of this small model
# are no more bytes than Crossover moves.
FOUR_PEERS = Method("four-peers", "Four peers in int8", "--peers=4 --wire=int8 --segments=17")

METHODS = {
    method.name: method
    for method in (
        ALL_REDUCE,
        Method(
            "groups",
            "Crossover, 8 groups",
            CROSSOVER.options,
            paper=(75.73, 75.67, 75.58, 75.73),
            groups=8,
            tuned_as=("crossover", 8),
        ),
        FOUR_PEERS,
        CROSSOVER,
        Method("unfair", "Crossover, unfair", "--method=unfair", (75.43, 75.33, 74.89, 73.98)),
        Method(
            "one-segment",
            "Crossover, 1 segment",
            f"{CROSSOVER.options} --segments=1",
            paper=(75.53, 75.30, 74.84, 74.02),
        ),
        Method(
            "sgp-2",
            "SGP, 2 peers",
            "--schedule=exponential --segments=1 --peers=2",
            paper=(75.30, 74.80, 74.34, 73.13),
        ),
        Method("sgp-1", "SGP, 1 peer", "--schedule=exponential --segments=1"),
        Method("none", "No communication", "--method=none"),
    )
}

"""Result: what one call of a Replica (replica.py) has done."""

from __future__ import annotations

from typing import NamedTuple
from collections.abc import Sequence

from . import declarations as c


class Result(NamedTuple):
    """What a call of a Replica did."""

    in_mesh: bool  # False: the replica is alone
    step: int = 0  # of the weights
    marks: Sequence[int] = (0,) * c.MARKS
    heard: int = 0  # the highest step among the weights that were mixed; 0: none
    round: int = 0  # the last one that was mixed; 0: none
    rejoined: bool = False  # the weights of the others have replaced the model's
    fell_behind: bool = False  # the others have exchanged rounds without this replica
    healed: bool = False  # values of the others have replaced unusable ones
    is_apart: bool = True  # the weights are not those of the run
    shared_step: int = 0  # the last step at which they were mixed with the run
    # Of an entry.
    start_id: int = 0  # the same on all founders; 0: this replica has joined instead
    rounds_before: int = 0  # the rounds that the others still exchange before its first one
    # Of an exchange.
    segments: int = 0  # how many it has pulled; the next three count their outcomes
    arrived: int = 0
    late: int = 0
    refused: int = 0
    difference_squared: float = 0.0  # between the peers' weights and ours, summed
    wait_seconds: float = 0.0
    in_flight: bool = False  # the last round goes on, so nothing was mixed or published
    out_of_reach: float = 0.0  # with wire mod8 or mod4: the share of weights too far away to read
    transfer_seconds: float = 0.0  # if a round overlaps training: how long data was on its way
    # Of a consensus.
    agreed: bool = False  # the replicas that took part have one model
    agreed_replicas: int = 0
    agreed_step: int = 0  # training goes on from here, which may be before this replica's step
    is_half: bool = False  # only half of the run has this model
    is_early: bool = False  # the others have called at an earlier step, so call again
    lacks_training: bool = False  # replicas that had trained further have left the run
    is_unchanged: bool = False  # the others have not called; this is the last call's result

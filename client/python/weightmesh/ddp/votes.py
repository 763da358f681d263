"""Decides whether the ranks' weights may be averaged.

Before each average, every rank sends a Vote. All ranks see the same votes, so they all reach the
same decision. The main danger is a *swap*: a script puts other weights into its model for a moment,
such as an EMA for an evaluation. Those must not be mixed with the live weights of other ranks.

So each vote describes the rank's *edit*: how the script has changed its weights since the optimizer
left them. An edit that all ranks make, such as the move of Lookahead, is no obstacle. A swap may go
no further than that move, but it has another direction. That shows in its *residual*, the part that
neither Lookahead nor a weight decay explains. Noise is all residual too, but only a swap leads back
to earlier weights.
"""

from __future__ import annotations

import json
import math
from typing import Mapping, NamedTuple, TypeVar

T = TypeVar("T")

# An edit of a larger share of the elements rewrites the weights. A clamp usually touches fewer,
# and a swap more, even where bfloat16 rounds a moving average to the live values.
_REWRITE_SHARE_MIN = 0.4
_RESIDUAL_PART_MAX = 0.25  # of a rewrite. Rounding alone can explain up to half of a near swap.
# Noise has about 0, and a moving average with a decay of 0.7 or more has over 0.5.
_BACKWARD_SHARE_MIN = 0.3
# The same code moves the weights of two machines about equally far. Their data differs, so there
# is some tolerance, and more if all ranks want the average at the same line.
_DISTANCE_RATIO_MAX, _DISTANCE_RATIO_AT_ONE_LINE_MAX = 2, 8
_DISTANCE_TOLERANCE_WITHIN_MACHINE = 0.05  # for optimizers that round stochastically
# An edit is a jump if it goes so many times as far as an update, like a reset or a rollback.
_JUMP_UPDATES_MIN = 4
AT_DIFFERENT_LINES = "the ranks have swapped in weights for different lines. Put a barrier between"
HAS_JUMPED = "has already replaced its weights. Put a barrier before that"


class Edit(NamedTuple):
    """How a script has changed the sampled weights, outside of its optimizers."""

    share: float = 0  # of the elements
    distance: float = 0
    writes: int = 0  # the parameters with a new address, plus those with a new version counter
    # The same as the first two, for the elements that neither Lookahead nor weight decay explains.
    residual_share: float = 0
    residual_distance: float = 0
    backward_share: float = 0  # the part of `residual_share` that leads to earlier weights

    @property
    def is_rewrite(self) -> bool:
        return self.share > _REWRITE_SHARE_MIN

    @property
    def is_explained(self) -> bool:
        return self.residual_share < _RESIDUAL_PART_MAX * self.share

    @property
    def leads_back(self) -> bool:
        return self.backward_share > _BACKWARD_SHARE_MIN

    def is_jump(self, last_move: float) -> bool:
        """Whether it is far larger than the last optimizer update, whose distance is
        `last_move`."""
        return self.distance > _JUMP_UPDATES_MIN * last_move

    def exceeds(self, usual: Edit, ratio: float, last_move: float) -> bool:
        """Whether it changes more than the code that made `usual` could have."""
        return (
            self.share > usual.share + _REWRITE_SHARE_MIN
            or self._has_other_direction(usual)
            or self.distance > ratio * usual.distance + last_move
            or self.residual_distance > ratio * usual.residual_distance + last_move
        )

    def may_be_swap(self, last_edit: Edit, last_move: float) -> bool:
        """False for Lookahead, a decay, and any other edit that the script is known to keep."""
        if not last_edit.is_rewrite:
            return (self.is_rewrite and not self.is_explained) or self.is_jump(last_move)
        if self._has_other_direction(last_edit):
            return True
        return self.is_jump(last_move) and self.distance > _DISTANCE_RATIO_MAX * last_edit.distance

    def _has_other_direction(self, usual: Edit) -> bool:
        return (
            self.residual_share > usual.residual_share + _REWRITE_SHARE_MIN
            or 1 - self.backward_share < (1 - _BACKWARD_SHARE_MIN) * (1 - usual.backward_share)
        )


class Proposal(NamedTuple):
    """What a rank wants to do about saving and ending. It travels with the vote; see ending.py."""

    sequel: int = 0  # these two are of its SavePlan
    write: int = 0
    saved_step: int = 0  # these three are of the script's last checkpoint on this rank
    saved_names: list[int] = []
    saved_path: str = ""
    has_signal: bool = False  # its machine has got SIGTERM or the like


class Vote(NamedTuple):
    """The state of one rank. Machines may be some steps beyond the step of the average."""

    step: int
    edit: Edit = Edit()  # that the weights have now, and that may be temporary
    edit_at_step: Edit = Edit()  # that the rank has accepted at the step of the average
    last_edit: Edit = Edit()  # WeightWatch.last_edit
    last_move: float = 0  # the distance of its last update
    obstacle: str = ""  # a reason for which its weights cannot be averaged at all
    site: int | None = None  # CallSite.id of its request; None if it does not need the average
    is_final: bool = False  # it leaves the run afterwards
    is_budgeted: bool = False  # it has requested an average that counts against the TimeBudget
    is_averaged: bool = False  # it has had an average at this step already
    checksum: int = 0  # of its parameters, if they may be swapped
    mesh_step: int = 0
    has_reset: bool = False  # it has replaced its weights for good, at the step of the average
    wants_buffers: bool = False  # those of the lowest rank, also without an average
    proposal: Proposal = Proposal()

    @property
    def may_be_swapped(self) -> bool:
        return self.edit.may_be_swap(self.last_edit, self.last_move)

    def encode(self) -> bytes:
        return json.dumps(self, separators=(",", ":")).encode()

    @staticmethod
    def decode(value: bytes) -> Vote:
        step, edit, edit_at_step, last_edit, *rest, proposal = json.loads(value)
        return Vote(step, Edit(*edit), Edit(*edit_at_step), Edit(*last_edit), *rest)._replace(
            proposal=Proposal(*proposal)
        )


def find_obstacle(votes: Mapping[int, Vote], step: int, attempt: int, local_world_size: int) -> str:
    """Takes votes by rank. Returns why there is no average, or "" if there can be one."""
    for rank, vote in votes.items():
        if vote.obstacle:
            return f"rank {rank} {vote.obstacle}"
    edits = [
        vote.edit if vote.step == step and vote.edit.share else vote.edit_at_step
        for vote in votes.values()
        if vote.step >= step
    ]
    if any(vote.may_be_swapped for vote in votes.values()):
        # A rank that requests twice in one step can be drawn into the vote of a later step.
        edits += [vote.edit for vote in votes.values() if vote.step < step]
    common = Edit._make(map(min, zip(*edits))) if edits else Edit()
    is_one_line = len({vote.site for vote in votes.values()}) == 1
    ratio = _DISTANCE_RATIO_AT_ONE_LINE_MAX if is_one_line else _DISTANCE_RATIO_MAX
    for rank, vote in votes.items():
        edit, usual = vote.edit, common if vote.step == step else vote.last_edit
        neighbour = votes.get(rank - rank % local_world_size, vote).edit
        if (
            edit.exceeds(usual, ratio, vote.last_move)
            # After the first attempt, more writes may also mean a swap that was undone.
            or (edit.is_rewrite and edit.writes > usual.writes and attempt == 0 and not is_one_line)
        ):
            return f"rank {rank} has swapped in weights that the other ranks do not have"
        # Rank 0 may still save its model while the others have reset theirs for the next fold.
        beyond_common = Edit(distance=vote.edit_at_step.distance - ratio * common.distance)
        if beyond_common.is_jump(vote.last_move):
            return f"rank {rank} {HAS_JUMPED}"
        if edit.is_rewrite and not math.isclose(
            edit.distance, neighbour.distance, rel_tol=_DISTANCE_TOLERANCE_WITHIN_MACHINE
        ):
            return f"the ranks on the machine of rank {rank} have swapped in different weights"
    return _at_different_lines(votes)


def by_shard(values: Mapping[int, T], shards: int) -> list[dict[int, T]]:
    """Takes values by rank, and returns one group for each shard, of the ranks that hold it."""
    return [{k: x for k, x in values.items() if k % shards == shard} for shard in range(shards)]


def find_obstacle_of_shards(votes: Mapping[int, Vote], step: int, attempt: int, shards: int) -> str:
    """As `find_obstacle`, for FSDP2. Edits are comparable only among ranks with the same shard.

    The ranks of a machine may also be at different lines, so that one has swapped its shard and
    another not yet.
    """
    for alike in by_shard(votes, shards):
        if obstacle := find_obstacle(alike, step, attempt, local_world_size=1):
            return obstacle
    swapped = [rank for rank, vote in votes.items() if vote.may_be_swapped]
    is_one_line = len({vote.site for vote in votes.values()}) == 1
    if 0 < len({rank % shards for rank in swapped}) < shards and not is_one_line:
        return f"rank {swapped[0]} has swapped in weights that the other ranks do not have"
    return _at_different_lines(votes)


def _at_different_lines(votes: Mapping[int, Vote]) -> str:
    lines = {x.site for x in votes.values() if x.may_be_swapped and not x.is_final} - {None}
    return AT_DIFFERENT_LINES if len(lines) > 1 else ""

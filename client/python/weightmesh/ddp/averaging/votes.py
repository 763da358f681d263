"""Decides whether the ranks' weights may be averaged, as before an evaluation under `--ddp`.

Before each average, every rank sends a Vote. All ranks see the same votes, so they all reach the
same decision. The main danger is a *swap*: a script puts other weights into its model for a moment,
such as an EMA for an evaluation. Those must not be mixed with the live weights of other ranks.

So each vote describes the rank's *edit*: how the script has changed its weights since the optimizer
left them, measured on a sample. An edit that all ranks make is no obstacle, such as a weight decay
or the pull of the Lookahead optimizer towards its slow weights. A swap is told from those by:

- its size, which may be that of a *jump*: far larger than an optimizer update;
- its *residual*, the part that neither Lookahead nor a weight decay explains;
- its direction. Noise is all residual too, but only a swap leads back to earlier weights.

The caller is the Voter. It builds this rank's Vote, all-gathers the votes, and then calls
`find_obstacle`, or `find_obstacle_of_shards` under FSDP2. An *obstacle* is a reason against the
average, as text for the user.
"""

from __future__ import annotations

import json
import math
from typing import Callable, NamedTuple, TypeVar
from collections.abc import Mapping

T = TypeVar("T")

# An edit of a larger share of the elements rewrites the weights. A clamp usually touches fewer,
# and a swap more, even where bfloat16 rounds a moving average to the live values.
_REWRITE_SHARE_MIN = 0.4
# A rewrite counts as explained if its residual is below this part of it. The limit is low, because
# rounding alone can explain up to half of a swap to nearby weights.
_RESIDUAL_PART_MAX = 0.25
# An edit leads back to earlier weights if its `backward_share` exceeds this. Noise has about 0, and
# a moving average with a decay of 0.7 or more has over 0.5.
_BACKWARD_SHARE_MIN = 0.3
# The same code moves the weights of two machines about equally far. Their data differs, so there
# is some tolerance, and more if all ranks want the average at the same line.
_DISTANCE_RATIO_MAX, _DISTANCE_RATIO_AT_ONE_LINE_MAX = 2, 8
# Edits go equally far if they differ by at most this share, as with stochastic rounding.
_DISTANCE_TOLERANCE = 0.05
# Noise or a reset points towards earlier weights by no more than this share.
_NOISE_BACKWARD_SHARE_MAX = 0.1
# An edit is a jump if it goes so many times as far as an update, like a reset or a rollback.
_JUMP_UPDATES_MIN = 4
# Two obstacles that other modules recognize.
AT_DIFFERENT_LINES = "the ranks have swapped in weights for different lines. Put a barrier between"
HAS_JUMPED = "has already replaced its weights. Put a barrier before that"


class Edit(NamedTuple):
    """How a script has changed the sampled weights, outside of its optimizers."""

    share: float = 0  # of the elements that have changed
    distance: float = 0  # Euclidean
    writes: int = 0  # the parameters with a new address, plus those with a new version counter
    # The same as the first two, for the elements that neither Lookahead nor weight decay explains.
    residual_share: float = 0
    residual_distance: float = 0
    backward_share: float = 0  # the part of `residual_share` that leads to earlier weights
    has_direction: bool = True  # False if the residual has too few elements to measure that part

    @property
    def is_rewrite(self) -> bool:
        """Whether it changes most of the model, unlike a clamp."""
        return self.share > _REWRITE_SHARE_MIN

    @property
    def is_explained(self) -> bool:
        """Whether Lookahead or a weight decay accounts for nearly all changed elements."""
        return self.residual_share < _RESIDUAL_PART_MAX * self.share

    @property
    def leads_back(self) -> bool:
        """Whether it moves towards earlier weights, as a swap to a moving average does."""
        return self.backward_share > _BACKWARD_SHARE_MIN

    def is_jump(self, last_move: float) -> bool:
        """Whether it is far larger than the last optimizer update, of distance `last_move`."""
        return self.distance > _JUMP_UPDATES_MIN * last_move

    def exceeds(self, usual: Edit, ratio: float, last_move: float) -> bool:
        """Whether it changes more than the code that made `usual` could have.

        `ratio` is the tolerated factor on distances, and one update (`last_move`) is added as
        slack.
        """
        return (
            self.share > usual.share + _REWRITE_SHARE_MIN
            or self._has_other_direction(usual)
            or self.distance > ratio * usual.distance + last_move
            or self.residual_distance > ratio * usual.residual_distance + last_move
        )

    def repeats(self, usual: Edit, last_move: float) -> bool:
        """Whether it is one more pull of Lookahead, or one more weight decay, like `usual`."""
        if not all(each.is_rewrite and each.is_explained for each in (self, usual)):
            return False
        is_larger = self.exceeds(usual, _DISTANCE_RATIO_MAX, last_move)
        return not is_larger and self.writes <= usual.writes

    def may_be_swap(self, last_edit: Edit, last_move: float) -> bool:
        """Whether this edit may be temporary. `last_edit` is the one that usually stays."""
        # If the script does not usually rewrite its weights, any unexplained rewrite or jump is
        # suspect. If it does, the edit must differ from the usual one, in direction or in size.
        if not last_edit.is_rewrite:
            return (self.is_rewrite and not self.is_explained) or self.is_jump(last_move)
        if self._has_other_direction(last_edit):
            return True
        return self.is_jump(last_move) and self.distance > _DISTANCE_RATIO_MAX * last_edit.distance

    def _has_other_direction(self, usual: Edit) -> bool:
        """Whether this edit has much more residual than `usual`, or leads back much more."""
        has_more_residual = self.residual_share > usual.residual_share + _REWRITE_SHARE_MIN
        # Compare the parts that do not lead back, because the usual edit may lead back, too.
        rest, usual_rest = 1 - self.backward_share, 1 - usual.backward_share
        leads_back_more = rest < (1 - _BACKWARD_SHARE_MIN) * usual_rest
        return has_more_residual or leads_back_more


class Proposal(NamedTuple):
    """What a rank wants to do about saving and stopping. It only travels with the vote."""

    sequel: int = 0  # a Sequel: continue, stop or restart
    write: int = 0  # a WriteKind: which checkpoint to write first
    saved_step: int = 0  # these three describe the script's last checkpoint on this rank
    saved_names: list[int] = []  # hashes of its file names
    saved_path: str = ""
    has_signal: bool = False  # its machine has got SIGTERM or the like


class Vote(NamedTuple):
    """The state of one rank. Machines may be some steps beyond the step of the average."""

    step: int
    edit: Edit = Edit()  # the one that the weights have now, which may be temporary
    edit_at_step: Edit = Edit()  # the one that the script made and kept at the average's step
    last_edit: Edit = Edit()  # the one that the script usually makes and keeps
    last_move: float = 0  # the distance of its last update
    obstacle: str = ""  # a reason for which its weights cannot be averaged at all
    site: int | None = None  # identifies the script's line; None if it does not need the average
    is_final: bool = False  # it leaves the run afterwards
    is_averaged: bool = False  # it has had an average at this step already
    lacks_update: bool = False  # it has made no update since its last average, at whichever step
    checksum: int = 0  # of its parameters, if they may be swapped or are an edited average
    mesh_step: int = 0  # the step that its background syncs have reached
    has_reset: bool = False  # it has replaced its weights for good, at the step of the average
    jump_step: int = -1  # the step of its last jump, such as a reset
    wants_buffers: bool = False  # those of the lowest rank, also without an average
    expects_save: bool = False  # the last time, a save has followed its request at this line
    has_other_request: bool = False  # this vote has interrupted its own request for an average
    updates_by_hand: bool = False  # it has no optimizer, so `edit` includes its last update
    # The rest only travels with the vote.
    deal_report: str = ""  # dealing.py
    undone: list[list[float]] = []  # undone_syncs.py
    followers: dict[str, int] = {}  # the checksums of the changed ones, by name (followers.py)
    updated_followers: list[str] = []  # the names of those that its present step has changed
    wanted_followers: list[str] = []  # the names of those that it needs averaged
    wants_final_followers: bool = False  # it needs them because its training has ended
    is_late: bool = False  # its machine has joined after the training began
    proposal: Proposal = Proposal()

    @property
    def may_be_swapped(self) -> bool:
        return self.edit.may_be_swap(self.last_edit, self.last_move)

    @property
    def has_edited_average(self) -> bool:
        return self.is_averaged and bool(self.edit.share)

    @property
    def goes_on_after_request(self) -> bool:
        """Whether it waits for an average after which its script goes on."""
        if self.wanted_followers:
            return not self.wants_final_followers
        return not self.is_final and (self.site is not None or self.has_other_request)

    def progress_of(self, follower: str) -> tuple[int, bool]:
        """Orders the ranks by how many of that follower's updates they have made."""
        return self.step, follower in self.updated_followers

    def encode(self) -> bytes:
        return json.dumps(self, separators=(",", ":")).encode()

    @staticmethod
    def decode(value: bytes) -> Vote:
        step, edit, edit_at_step, last_edit, *rest, proposal = json.loads(value)
        return Vote(step, Edit(*edit), Edit(*edit_at_step), Edit(*last_edit), *rest)._replace(
            proposal=Proposal(*proposal)
        )


def find_obstacle(
    votes: Mapping[int, Vote], step: int, attempt: int, first_rank_beside: Callable[[int], int]
) -> str:
    """Returns why the ranks must not average at `step`, or "" if they may. `votes` are by rank.

    `attempt` counts the earlier votes of this step. Each rank's edit is compared with the *common*
    edit, the least that all ranks have made at this step. first_rank_beside(rank) is the lowest
    rank of that machine with the same weights.
    """
    for rank, vote in votes.items():
        if vote.obstacle:
            return f"rank {rank} {vote.obstacle}"
    is_one_line = _are_at_one_line(votes)
    common = _common_edit(votes, step)
    ratio = _DISTANCE_RATIO_AT_ONE_LINE_MAX if is_one_line else _DISTANCE_RATIO_MAX
    # A jump that all ranks have kept is common too, even if a smaller edit has followed it.
    common_distance = max(common.distance, min(x.edit_at_step.distance for x in votes.values()))
    known_edits = {vote.last_edit for vote in votes.values()}
    largest_move = max(vote.last_move for vote in votes.values())
    for rank, vote in votes.items():
        edit = vote.edit
        # A rank at another step is compared with what it usually does.
        usual = common if vote.step == step else vote.last_edit
        # A swap to nearby weights moves them too little to stand out, but it has more writes. After
        # the first attempt, such writes may also come from a swap that was undone.
        has_more_writes = edit.is_rewrite and edit.writes > usual.writes
        is_near_swap = has_more_writes and attempt == 0 and not is_one_line
        is_unusual = edit.exceeds(usual, ratio, vote.last_move) or is_near_swap
        # Updates by hand follow each machine's own data, so only their size can be compared.
        if vote.updates_by_hand and is_one_line:
            is_unusual &= edit.is_jump(largest_move)
        # A known pull will last even if other ranks lack it, as after they have skipped a batch.
        if is_unusual and not any(edit.repeats(each, vote.last_move) for each in known_edits):
            return f"rank {rank} has swapped in weights that the other ranks do not have"
        # This rank has made a jump at `step` that another has yet to make. In a cross-validation,
        # rank 0 may still save its model while the others have reset theirs for the next fold.
        beyond_common = Edit(distance=vote.edit_at_step.distance - ratio * common_distance)
        if beyond_common.is_jump(vote.last_move):
            return f"rank {rank} {HAS_JUMPED}"
        # Under DDP the ranks of one machine have equal weights, so their edits must match.
        of_local_rank_0 = votes.get(first_rank_beside(rank), vote).edit
        if edit.is_rewrite and not math.isclose(
            edit.distance, of_local_rank_0.distance, rel_tol=_DISTANCE_TOLERANCE
        ):
            return f"the ranks on the machine of rank {rank} have swapped in different weights"
    return _at_different_lines(votes)


def _are_at_one_line(votes: Mapping[int, Vote]) -> bool:
    """Whether all ranks have requested the average from the same line of the script."""
    return len({vote.site for vote in votes.values()}) == 1


def _common_edit(votes: Mapping[int, Vote], step: int) -> Edit:
    """The least edit that all ranks have made at `step`: the minimum of each field."""
    # A rank that is beyond `step`, or has no edit now, contributes the one that it kept at `step`.
    edits = [
        vote.edit if vote.step == step and vote.edit.share else vote.edit_at_step
        for vote in votes.values()
        if vote.step >= step
    ]
    if any(vote.may_be_swapped for vote in votes.values()):
        # A rank that requests twice in one step can be drawn into the vote of a later step. Its
        # weights are averaged too, so a swap is common only if that rank has made it as well.
        edits += [vote.edit for vote in votes.values() if vote.step < step]
    common = Edit._make(map(min, zip(*edits))) if edits else Edit()
    # A rank at the end of its script has no line to compare.
    lines = {vote.site for vote in votes.values() if not vote.is_final}
    if len(lines) <= 1 and _have_all_swapped(votes):
        # No rank has live weights, so it does not matter whose swap leads back more clearly.
        common = common._replace(backward_share=max(x.edit.backward_share for x in votes.values()))
    return common


def _have_all_swapped(votes: Mapping[int, Vote]) -> bool:
    """Whether all edits lead to earlier weights, as a swap to a moving average does.

    If all ranks have moved far and by the same distance, any direction but that of noise counts.
    """
    if not all(each.may_be_swapped for each in votes.values()):
        return False
    distances = [each.edit.distance for each in votes.values()]
    are_alike = math.isclose(min(distances), max(distances), rel_tol=_DISTANCE_TOLERANCE)
    if are_alike and all(each.edit.is_jump(each.last_move) for each in votes.values()):
        measured = [each.edit for each in votes.values() if each.edit.has_direction]
        return all(each.backward_share > _NOISE_BACKWARD_SHARE_MAX for each in measured)
    return all(each.edit.leads_back for each in votes.values())


def awaited_followers(votes: Mapping[int, Vote]) -> set[str]:
    """The followers whose last average must wait, because a rank has yet to update them.

    Rank 0 may evaluate its moving average before the last update, which the others have made. If
    those left now, no average would follow that update.
    """
    requesters = [each for each in votes.values() if each.goes_on_after_request]
    return {
        name
        for ending in votes.values()
        if ending.wants_final_followers
        for name in ending.wanted_followers
        if any(each.progress_of(name) < ending.progress_of(name) for each in requesters)
    }


def due_followers(votes: Mapping[int, Vote]) -> list[str]:
    """The followers that this vote averages, if they differ."""
    awaited = awaited_followers(votes)
    due = {
        name
        for each in votes.values()
        for name in each.wanted_followers
        if not (each.wants_final_followers and name in awaited)
    }
    return sorted(due)


def by_shard(values: Mapping[int, T], shards: int) -> list[dict[int, T]]:
    """Takes values by rank, and returns one group for each shard, of the ranks that hold it."""
    return [{k: x for k, x in values.items() if k % shards == shard} for shard in range(shards)]


def all_with_one_shard(
    votes: Mapping[int, Vote], step: int, shards: int, holds: Callable[[Vote], bool]
) -> bool:
    """Whether some shard's ranks are all at `step`, and `holds` is true for each of their votes.

    Without FSDP2 there is one shard, which all ranks have.
    """
    groups = by_shard(votes, shards)
    return any(all(x.step == step and holds(x) for x in alike.values()) for alike in groups)


def is_for_edited_average(votes: Mapping[int, Vote]) -> bool:
    """Whether all requesters have had their step's average, and some have edited it since."""
    requesters = [each for each in votes.values() if each.site is not None]
    return all(x.is_averaged for x in requesters) and any(x.edit.share for x in requesters)


def are_usual_edits_of_average(votes: Mapping[int, Vote], step: int) -> bool:
    """Whether all ranks have had this step's average, and have since made at most their usual edit.

    A rank that skips an update for a bad batch also skips the clamp that follows it.
    """

    def is_usual(vote: Vote) -> bool:
        is_larger = vote.edit.exceeds(vote.last_edit, _DISTANCE_RATIO_MAX, vote.last_move)
        return not vote.edit.share or (bool(vote.last_edit.share) and not is_larger)

    return all(each.step == step and each.is_averaged and is_usual(each) for each in votes.values())


def has_request_from_before_a_jump(votes: Mapping[int, Vote]) -> bool:
    """Whether this vote has drawn in a rank that has yet to make another's jump.

    An average would give it a part of that jump early, and then take a part of its own back.
    """
    jump_step = max(each.jump_step for each in votes.values())
    return any(each.has_other_request and each.step < jump_step for each in votes.values())


def find_obstacle_of_shards(votes: Mapping[int, Vote], step: int, attempt: int, shards: int) -> str:
    """As `find_obstacle`, for FSDP2. Edits are comparable only among ranks with the same shard.

    The ranks of a machine may also be at different lines, so that one has swapped its shard and
    another not yet.
    """
    for alike in by_shard(votes, shards):
        if obstacle := find_obstacle(alike, step, attempt, lambda rank: rank):
            return obstacle
    swapped = [rank for rank, vote in votes.items() if vote.may_be_swapped]
    is_partly_swapped = 0 < len({rank % shards for rank in swapped}) < shards
    if is_partly_swapped and not _are_at_one_line(votes):
        return f"rank {swapped[0]} has swapped in weights that the other ranks do not have"
    return _at_different_lines(votes)


def _at_different_lines(votes: Mapping[int, Vote]) -> str:
    """An obstacle if ranks have swapped weights at different lines, which may be different ones."""
    # A rank at the end of its script has no line to compare.
    lines = {x.site for x in votes.values() if x.may_be_swapped and not x.is_final} - {None}
    return AT_DIFFERENT_LINES if len(lines) > 1 else ""

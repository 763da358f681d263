"""Recognizes calls from transformers, TRL, accelerate and Lightning that need no exact collective.

Under `weightmesh run --ddp` a collective across machines waits for the slow link, and a broadcast
fails if its source has died. Where the call stack shows that a cheaper answer is harmless,
collectives.py gives that instead. `site.frames` are the callers outside PyTorch and weightmesh, the
innermost first, and `site.functions` are their names.
"""

from __future__ import annotations

import itertools
import re

from ..base.call_site import CallSite

# In each step transformers counts tokens to scale its gradients, and Lightning looks for SIGTERM.
_OF_ONE_MACHINE = {"_get_num_items_in_batch", "_broadcast_sigterm_tensor"}
# Everything that these functions of TRL gather only goes into the log. The trainers for KTO and
# GRPO are left out, because that is not true of them.
_LOGGING_TRAINERS = re.compile(r"/trl/trainer/(sft|dpo|reward)_trainer\.py$")
_LOGGING_FUNCTIONS = "compute_loss", "_compute_loss", "get_batch_loss_metrics"


def concerns_one_machine(site: CallSite) -> bool:
    """Whether the result matters only among the ranks that average gradients."""
    if "prediction_step" in site.functions:  # in an evaluation, the token count weights the loss
        return False
    return not _OF_ONE_MACHINE.isdisjoint(site.functions)


def feeds_training_log(site: CallSite) -> bool:
    """Whether this is a gather of TRL whose result only goes into the training log.

    TRL itself must be the caller of accelerate, because the user's model or loss may gather too.
    """
    # Find the first frame outside accelerate that has called into it.
    callers = itertools.dropwhile(lambda each: "/accelerate/" not in each.file, site.frames)
    caller = next((each for each in callers if "/accelerate/" not in each.file), None)
    if caller is None or not _LOGGING_TRAINERS.search(caller.file):
        return False
    called = site.frames[site.frames.index(caller) - 1]
    return (
        caller.function in _LOGGING_FUNCTIONS
        and called.function in ("gather", "gather_for_metrics")
        and "training_step" in site.functions
    )


def any_rank_can_be_source(site: CallSite) -> bool:
    """Whether this is a broadcast for which any rank's value will do, should rank 0 be absent.

    That is true of Lightning's own broadcasts, and of accelerate's sync of random generators.
    """
    if site.functions[:1] == ["broadcast"] and len(site.frames) > 1:
        return bool(re.search(r"(lightning/pytorch|pytorch_lightning)/", site.frames[1].file))
    return "synchronize_rng_state" in site.functions

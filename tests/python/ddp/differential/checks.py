"""Judges a generated script's job under `weightmesh run --ddp` against its run under real DDP.

The run under DDP is the `reference`. Each rank records *events*, and an event's *place* is its
kind, source line and batch. A script expects one of three outcomes, which check_right,
check_refused and check_stops verify. Each check yields (kind of fault, explanation).

`job.events[rank]` lists a rank's events. An event has either a "value", or a description of the
model: the three parts below, and checksums of its "parameters", "buffers" and the optimizer's
"moments". Its "ema" is the checksum of a moving average that is swapped in, and its "file" has just
been saved or loaded. Both may be None. The kinds with a model are "training" (within a step),
"evaluation", "save" and "final save" (of the weights), "checkpoint" (with the optimizer), "resume"
and "end". The kinds with a value are "step" (its samples and rates), "scaler" and "collective".

`script.has(topic)` says whether the script has a pattern, such as "weight noise", and
`script.has(topic, option)` asks for one variant. `script.ranks` counts the ranks of one machine.

Trained weights depend on timing, so the model (task.py) has parts with predictable values:
- `tally` has an entry per rank and *window* of batches, which only that training raises. An
  event's first "trained_entries" are those whose window is over.
- `probe` is 1, and changes only when the script sets weights by hand. A *reset* makes it 2.
- `center` is a buffer that depends only on the data.

A *swap* puts other weights, such as a moving average, into the model for a while. They *leak* if
they reach the training. Comparisons are exact, apart from the tolerances below.
"""

import collections
import itertools
import re

from .failing_patterns import MISSED, REACHED

RESCUE_FILE = "weightmesh-model.pt"
REFUSAL = "cannot run this script"
_REFUSAL_STEPS_MAX = 3
# A healthy job prints these lines. The last row depends on the speed of the machine.
_HARMLESS = re.compile(
    r"^\s*$|starts when it has|shows the mesh|to ask the daemon|training (begins|goes on)|Gloo\]"
    r"|Profiler record function|^weightmesh: (summary:|GPUs) "
    r"|% of the time|waits (for|until)|synced too rarely|sets the pace|slower than"
)
_MISSED_AVERAGE = re.compile(r".* at train\.py:(\d+) uses this machine's own weights (.*)")
_LAST_CHECKPOINT = "the last checkpoint lacks"
# Lost training leaves a tally near 0. The outer optimizer usually raises it above the plain mean.
_TALLY_SHARE_MIN = 0.3
# Training that a reset has discarded may leave this share of the largest tally.
_DISCARDED_SHARE_MAX = 0.4
# A reset moves the probe from 1 to 2, and that move may be quantized.
_RESET_TOLERANCE = 0.05
# The mean of three equal values may be rounded. A leak moves the probe by 0.01 or more.
_MEAN_TOLERANCE = 1e-5


def check_right(script, job, reference):
    """The job must succeed, and behave like the reference in everything that is predictable.

    `job` may be the reference itself, which shows that these checks hold under real DDP.
    """
    missed = _allowed_missed_averages(script, job)
    # The job must fail if such a pattern has cost its last checkpoint the average.
    if job.code == 1 and any(_LAST_CHECKPOINT in line for line in missed):
        yield from _check_sequence(job, reference, zip)
        return
    if job.code != 0:
        yield "hang" if job.code is None else "exit code", job.describe_end()
        return
    if differences := list(_check_sequence(job, reference, itertools.zip_longest)):
        yield from differences
        return
    broadcasts = script.has("buffers", "broadcast")
    first_step = next(_place(each) for each in job.events[0] if each["kind"] == "training")
    for own, expected in zip(_by_place(job), _by_place(reference)):
        _annotate(own, missed_lines=missed.values())
        yield from _check_equal_ranks(own, expected, job is not reference and broadcasts)
        # Other ranks record a checkpoint without waiting for the average of rank 0.
        if _place(own[0]) != first_step and own[0]["kind"] != "checkpoint":
            yield from _check_center(script, own, expected)
        for rank, event in own.items():
            yield from _check_weights(script, event, expected[rank])
        if own[0]["file"]:
            yield from _check_file(script, own, job, reference)
    usual = set(map(_without_numbers, reference.output.splitlines()))
    for line in job.output.splitlines():
        is_harmless = _HARMLESS.search(line) and not _MISSED_AVERAGE.search(line)
        if not is_harmless and line not in missed and _without_numbers(line) not in usual:
            yield "warning", line


def _annotate(events, missed_lines):
    """Adds two fields to the events of one place, which are by rank.

    "is_averaged" is false if a warning has said that the access got no average. "is_common" says
    that several ranks have recorded this place, with equal parameters.
    """
    for event in events.values():
        # A warning names the line of the access, and the event is recorded on the next line.
        event["is_averaged"] = event["line"] - 1 not in missed_lines
        event["is_common"] = len(events) > 1 and _agree(events, "parameters")


def _allowed_missed_averages(script, job):
    """Returns the tolerated warnings about a missed average, each with the line that it names.

    weightmesh averages the machines' weights before a script evaluates or saves them, and warns if
    it cannot. Some patterns make that unavoidable.
    """
    # There is no average while only some ranks have other weights in their model.
    swaps_alone = script.has("swap on rank 0") or script.has("swap for a save")
    # While rank 0 evaluates or saves, its neighbours begin the next step, and add their noise.
    swaps_alone |= script.has("weight noise") and script.ranks > 1
    # While rank 0 evaluates or saves, the others go on to a swap that it will make later.
    reads_alone = script.has("evaluation", "rank 0") or script.has("periodic save")
    swaps_alone |= reads_alone and script.has("swap on all ranks")
    # Lookahead's first pull cannot be told from a swap while some machine has not made it.
    evaluates_twice = script.has("evaluation", "rank 0") and script.has("evaluation", "all ranks")
    may_miss_pull = evaluates_twice or script.has("bad batch", "continue")
    swaps_alone |= script.has("Lookahead", "loop") and may_miss_pull
    allowed = {  # by the words with which a warning gives its reason
        "swapped in": swaps_alone or script.has("no barrier before a reset"),
        "already replaced": script.has("no barrier before a reset"),
    }
    return {
        report[0]: int(report[1])
        for report in _MISSED_AVERAGE.finditer(job.output)
        if any(reason in report[2] for reason in allowed if allowed[reason])
    }


def _agree(events, part):
    return len({each[part] for each in events.values()}) == 1


def check_refused(script, job, reference):
    """The job must end within a few steps, with an error that names the script's `refusal`."""
    steps = max(sum(event["kind"] == "step" for event in events) for events in job.events)
    if job.code is None:
        yield "hang", job.describe_end()
    elif job.code == 0 or REFUSAL not in job.output or script.refusal not in job.output:
        yield "not refused", f"expected '{script.refusal}', but {job.describe_end()}"
    elif steps > _REFUSAL_STEPS_MAX:
        yield "late refusal", f"a rank has begun {steps} steps"


def check_stops(script, job, reference):
    """One machine skips a collective. The job must name the line, save its model, and fail."""
    yield from _check_sequence(job, reference, zip)
    if not job.code:
        yield "hang" if job.code is None else "not stopped", job.describe_end()
        return
    named = set(map(int, re.findall(r"train\.py:(\d+)", job.output)))
    # Comments in the script mark the collective that one machine has MISSED, and the one that it
    # has REACHED instead. In the middle of an epoch, the MISSED line is both.
    for lines in script.lines_with(MISSED), script.lines_with(REACHED):
        if lines and not lines & named:
            yield "unnamed line", f"expected line {max(lines)}, but {job.describe_end()}"
    if RESCUE_FILE not in job.files:
        yield "no model", f"{RESCUE_FILE} is missing"
        return
    common = reference.events[0][: min(map(len, job.events))]
    trained = [each for each in common if each["kind"] == "training"]
    if trained:
        last = trained[-1]
        saved = {**last, **job.files[RESCUE_FILE], "kind": RESCUE_FILE}
        yield from _check_weights(script, saved, last)


def _without_numbers(line):
    return re.sub(r"\d+", "", line)


def _place(event):
    return event and (event["kind"], event["line"], event["batch"])


def _name(event):
    if event is None:
        return "the script's end"
    return "{kind} on rank {rank} (line {line}, batch {batch})".format(**event)


def _by_place(job):
    """Returns the events with weights, as a dictionary by rank for each line and batch."""
    places = collections.defaultdict(dict)
    for event in itertools.chain(*job.events):
        if "parameters" in event:
            places[_place(event)][event["rank"]] = event
    return places.values()


def _check_sequence(job, reference, pair_up):
    """Checks the steps, samples, rates, loss scales and the results of collectives."""
    for events in zip(job.events, reference.events):
        for own, expected in pair_up(*events):
            if _place(own) != _place(expected):
                yield "control flow", f"{_name(own)} comes in place of {_name(expected)}"
                break
            if own.get("value") != expected.get("value"):
                yield own["kind"], f"{_name(own)} has {own['value']}, not {expected['value']}"
                break


def _check_equal_ranks(own, expected, average_broadcasts_buffers):
    """After an average, ranks must agree on all that they agree on under DDP."""
    first = own[0]
    if first["kind"] in ("evaluation", "end") and all(x["is_averaged"] for x in own.values()):
        for part in "parameters", "buffers":
            if _agree(expected, part) and not _agree(own, part):
                yield f"unequal {part}", f"other ranks differ from {_name(first)}"
        if average_broadcasts_buffers and not _agree(own, "center"):
            yield "buffer", f"other ranks do not have the buffer of {_name(first)}"


def _check_center(script, own, expected):
    """Checks the buffer `center`, which depends only on the data and on whose value wins."""
    for rank, event in own.items():
        center = expected[rank]["center"]
        follows_rank_0 = center == expected[0]["center"] and (rank == 0 or event["is_averaged"])
        is_defined = script.has("buffers", "own") or follows_rank_0
        if is_defined and not event["ema"] and event["center"] != center:
            yield "buffer", f"{_name(event)} has another buffer than under DDP"


def _check_weights(script, event, expected):
    """Checks that a swap or a reset has held, and that no temporary weights have leaked."""
    if event["ema"]:
        # If all ranks have swapped, they may have the mean of their moving averages.
        probes = zip(event["probe"], expected["probe"])
        if event["parameters"] != event["ema"] and not event["is_common"]:
            yield "swap", f"{_name(event)} does not have the weights that were swapped in"
        elif any(abs(x - y) > _MEAN_TOLERANCE for x, y in probes) and not script.has("reset"):
            yield "swap", f"the moving average was overwritten before {_name(event)}"
        return
    wanted = expected["probe"][0]
    is_reset = wanted != 1
    tolerance = _RESET_TOLERANCE if is_reset else 0
    for probe in event["probe"]:
        if not abs(probe - wanted) <= tolerance:  # NaN fails, too
            kind = "reset" if is_reset else "leak"
            yield kind, f"{_name(event)} has the probe {probe}, not {wanted}"
    if event["kind"] not in ("training", "checkpoint") and event.get("is_averaged", True):
        yield from _check_tally(script, event, expected)


def _expected_share(script):
    """Returns the share of DDP's tally that the plain mean of the machines' weights has."""
    # Adam and clipping normalize a gradient before the mean over the machines, not after it.
    is_linear = script.has("optimizer", "SGD") and not script.has("clipping")
    share = 1 if is_linear else 1 / script.machines
    # Lookahead pulls the weights halfway back to its slow copy, which is not synced. That may take
    # back half of what has arrived from the other machines.
    return share / 2 if script.has("Lookahead") else share


def _check_tally(script, event, expected):
    """Checks that the model contains every rank's training, and none that a reset has discarded."""
    share_min = _TALLY_SHARE_MIN * _expected_share(script)
    is_final = event["kind"] in ("final save", "end")
    for entry in range(event["trained_entries"]):
        own, wanted = event["tally"][entry], expected["tally"][entry]
        if wanted > 0 and not own >= share_min * wanted:
            kind = "lost training"
        elif wanted == 0 and is_final and abs(own) > _DISCARDED_SHARE_MAX * max(event["tally"]):
            kind = "reset"
        else:
            continue
        window, rank = divmod(entry, script.machines * script.ranks)
        whose = f"rank {rank}'s window {window}"
        yield kind, f"{_name(event)} has the tally {own} for {whose}, and DDP has {wanted}"


def _check_file(script, events, job, reference):
    """Checks a file that rank 0 has just saved, or from which the ranks have just resumed."""
    first, name = events[0], events[0]["file"]
    if name not in job.files:
        yield "file", f"{name} is missing"
        return
    saved = job.files[name]
    if first["kind"] == "resume":
        for event, part in itertools.product(events.values(), ["parameters", "moments"]):
            if event[part] != saved[part]:
                yield "resume", f"{_name(event)} does not have the {part} of {name}"
        return
    own, expected = {**first, **saved, "kind": name}, {**first, **reference.files[name]}
    yield from _check_weights(script, own, expected)
    yield from _check_center(script, {0: own}, {0: expected})
    if saved["moments"] not in [each["moments"] for each in events.values()]:
        yield "optimizer state", f"no single rank has the optimizer state of {name}"
    if first["kind"] != "save" and saved["parameters"] != job.events[0][-1]["parameters"]:
        yield "file", f"{name} does not hold the final model"

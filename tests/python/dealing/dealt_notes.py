"""How the scripts of fleets.py note what they do, and how the test steers them.

The JSON in the variable SCRIPT has their settings. Each process appends *notes*, which are lines of
[event, value], to a file of its own in the folder NOTES. The test steers it by files there: `hold`
names the step before which all wait, and `crawl` makes each further step slower. `freezeK` names
the step in whose evaluation K hangs, and `stallK` that in whose first pass it does.
"""

import json
import os
import pathlib
import time
import types

import torch

S = types.SimpleNamespace(**json.loads(os.environ["SCRIPT"]))
NOTES = pathlib.Path(os.environ["NOTES"])
MACHINE = int(os.environ["MACHINE"])
TEST_ROWS = 120  # any number of ranks up to 6 divides it, so that Lightning pads nothing


def note(event, value):
    with open(NOTES / f"{MACHINE}.{os.environ['LOCAL_RANK']}.notes", "a") as file:
        file.write(json.dumps([event, value]) + "\n")


def number_in(name):
    try:
        return int((NOTES / name).read_text())
    except (OSError, ValueError):
        return None


def on_pass(step, rows, rate):
    while step >= (number_in("hold") or 10**9):
        time.sleep(0.02)
    note("read", [step, rows.tolist(), rate])
    freeze_if_due("stall", step)
    crawled = max(step - (number_in("crawl") or step), 0)
    time.sleep(S.seconds[MACHINE % len(S.seconds)] + 0.03 * crawled)
    if S.gathers_in_passes:
        torch.distributed.all_reduce(torch.ones(1))


def freeze_if_due(name, step):
    if step == number_in(f"{name}{MACHINE}"):
        note("frozen", step)
        time.sleep(600)

"""The check of `weightmesh check` that trains a tiny DDP script under `weightmesh run --ddp`.

It simulates two machines on this one, and so tests PyTorch, NCCL or gloo, the launcher and the
daemon together. In the script (ddp_script.py) each rank trains one weight of its own from 0 to 1,
and keeps *notes* on its progress in a JSON file. The check passes if all ranks end with the same
model, in which every weight is near 1.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.children import ends_with_parent
from . import groups
from .context import Context
from .driver import find_driver
from .results import NotTested

if TYPE_CHECKING:
    from .ddp_script import Notes

_MACHINES = 2
_RANKS_PER_MACHINE_MAX = 2  # Two ranks make NCCL communicate, and more only take longer to start.
# A weight stays 1 away from its target if its rank's training is lost, and ends near 0 otherwise.
_ERROR_MAX = 0.3
# In a run of a short known length, a step waits for a late sync. Otherwise a fast GPU would take
# all steps before the first one.
_RUN_STEPS = 64
_POLL_SECONDS = 1  # how often the ranks' notes are read


def check_ddp(context: Context) -> None:
    """Uses NCCL if there is a GPU for it, and otherwise gloo."""
    lacks_gpu = False

    def on_nccl() -> str:
        nonlocal lacks_gpu
        try:
            context.recorder.progress("starting the CUDA driver")
            ranks = min(len(find_driver().gpus), _RANKS_PER_MACHINE_MAX)
            return _run_job(context, "nccl", ranks)
        except NotTested:
            lacks_gpu = True
            raise

    context.recorder.run(groups.NCCL, on_nccl)
    if lacks_gpu:
        context.recorder.run(groups.GLOO, lambda: _run_job(context, "gloo", 1))


def _run_job(context: Context, backend: str, ranks: int) -> str:
    """Runs the job with `ranks` ranks on each machine, and returns the text for the report."""
    if not importlib.util.find_spec("torch"):
        raise NotTested("PyTorch is not installed")
    folder = context.folder / backend
    folder.mkdir()
    code = _launch(context, folder, backend, ranks)
    notes = _read_notes(folder)
    if notes and notes[0].get("unsupported"):
        raise NotTested(notes[0]["unsupported"])
    if code != 0:
        raise RuntimeError(_find_cause((folder / "log").read_text(errors="replace"), code))
    context.recorder.fact("PyTorch", notes[0]["versions"])
    are_equal = all(note["weights"] == notes[0]["weights"] for note in notes)
    if len(notes) != _MACHINES * ranks or not are_equal:
        raise RuntimeError("the ranks have ended with different weights")
    if not all(abs(weight - 1) <= _ERROR_MAX for weight in notes[0]["weights"]):
        raise RuntimeError("the final model lacks the training of a rank")
    job = f"{_MACHINES} simulated machines of {ranks} rank{'s' if ranks > 1 else ''}"
    step = f"a step takes {1000 * notes[0]['step_seconds']:.1f} ms"
    return f"{job} trained one model; {step}"


def _launch(context: Context, folder: Path, backend: str, ranks: int) -> int:
    """Runs the launcher, and returns its exit code. Meanwhile it records what the ranks do."""
    command = [sys.executable, "-m", "weightmesh", "run", "--ddp", f"--local={_MACHINES}"]
    command += [f"--nproc-per-node={ranks}", "--daemon-option=--paths=stream"]
    command += [f"--steps={_RUN_STEPS}"]
    if backend == "nccl":  # The launcher would give each simulated machine only half of the GPUs.
        visible = os.environ.get("CUDA_VISIBLE_DEVICES") or ",".join(map(str, range(ranks)))
        command += ["env", f"CUDA_VISIBLE_DEVICES={visible}"]
    command += [sys.executable, "-m", "weightmesh.check.ddp_script", backend, str(folder)]
    with (folder / "log").open("wb") as log:
        job = subprocess.Popen(
            command, stdout=log, stderr=log, preexec_fn=ends_with_parent(signal.SIGTERM)
        )
    while True:
        activities = {note["activity"] for note in _read_notes(folder)} or {"loading PyTorch"}
        context.recorder.progress(" and ".join(sorted(activities)))
        with contextlib.suppress(subprocess.TimeoutExpired):
            return job.wait(_POLL_SECONDS)


def _read_notes(folder: Path) -> list[Notes]:
    return [json.loads(path.read_text()) for path in sorted(folder.glob("*.json"))]


def _find_cause(log: str, code: int) -> str:
    """Returns the job's first error, because the later ones usually follow from it."""
    errors = re.findall(r"[\w.]*(?:Error|Exception): .*", log) or re.findall(
        r".*NCCL(?! version| INFO).*", log
    )
    last_line = log.strip().rpartition("\n")[2]
    # PyTorch's exception ends with these two lines, of which the second has NCCL's own reason.
    reasons = re.findall(r"Last error:\n(?:\[rank\d+\]: )?(.+)", log)
    cause = "; ".join([errors[0] if errors else last_line, *reasons[:1]])
    return f"the job has failed with exit code {code}: {cause}"

"""Runs fine_tune.py in two network namespaces with links of 200 Mbit/s, and checks the result.

It needs root, iproute2, PyTorch, transformers, and a build (build/release, or WEIGHTMESH_BUILD).
Exit status 0: each replica has learnt the other's text, and the two saved models are equal.
"""

from __future__ import annotations

import argparse
import filecmp
import json
import os
import subprocess
import sys
import time
from pathlib import Path

from machines import BUILD, Machines, address

HERE = Path(__file__).resolve().parent
TEXTS = HERE / "texts/soup.txt", HERE / "texts/probe.txt"
WEIGHTMESH = sys.executable, "-m", "weightmesh"  # the command, before it is installed
MBIT = 200  # the speed of each link
# Each replica's loss on the other's text must fall below this share of its first value. A replica
# that trains alone misses that.
LOSS_SHARE_MAX = 0.8


def download_model() -> None:
    """Fills the cache of Hugging Face, because the namespaces cannot reach the internet."""
    from fine_tune import MODEL
    from transformers import AutoModelForCausalLM, AutoTokenizer

    AutoTokenizer.from_pretrained(MODEL)
    AutoModelForCausalLM.from_pretrained(MODEL)


def start_trainer(machines: Machines, k: int, output: Path) -> subprocess.Popen[bytes]:
    """Starts `weightmesh run` on machine k. Machine 0 opens the job, and the other joins it."""
    environment = {
        "OMP_NUM_THREADS": str(max(1, len(os.sched_getaffinity(0)) // machines.count)),
        **os.environ,
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_PROGRESS_BARS": "1",
        "PYTHONPATH": os.pathsep.join(sys.path),
        "WEIGHTMESH_LIBRARY": str(BUILD / "lib/libweightmesh.so"),
        "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
        "TMPDIR": str(machines.folder),
    }
    role = f"--replicas={machines.count}" if k == 0 else f"--join={address(0)}"
    launcher = [*WEIGHTMESH, "run", f"--token-file={machines.folder}/token", role]
    own_text, other_text = TEXTS[k], TEXTS[1 - k]
    script = [HERE / "fine_tune.py", own_text, other_text, output]
    return machines.start(k, [*launcher, *script], env=environment)


def all_succeed(trainers: list[subprocess.Popen[bytes]]) -> bool:
    """Waits until all trainers have ended, or one has failed. Returns whether none has."""
    while True:
        codes = [trainer.poll() for trainer in trainers]
        if any(codes) or None not in codes:
            return not any(codes)
        time.sleep(0.2)


def check(outputs: list[Path]) -> list[str]:
    """Prints the results, and returns the faults."""
    faults = []
    for k, output in enumerate(outputs):
        loss = json.loads((output / "test_loss.json").read_text())
        print(
            f"Replica {k} trained on {TEXTS[k].name}. Its loss on {TEXTS[1 - k].name}: "
            f"{loss['before']:.2f} before, {loss['after']:.2f} after."
        )
        if not loss["after"] < LOSS_SHARE_MAX * loss["before"]:
            faults.append(f"replica {k} has not learnt the other's text")
    first, second = (output / "model.safetensors" for output in outputs)
    if filecmp.cmp(first, second, shallow=False):
        print("The two saved models are equal bit for bit.")
    else:
        faults.append("the two saved models differ")
    return faults


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    if not (BUILD / "bin/weightmeshd").exists():
        sys.exit(f"The demo needs a build in {BUILD}")
    if subprocess.run(["sh", "-c", "unshare --net tc qdisc show"], check=False).returncode != 0:
        sys.exit("The demo needs iproute2, and root to make network namespaces")
    sys.path.insert(0, str(HERE.parent))  # the package weightmesh of this checkout
    try:
        download_model()
    except ModuleNotFoundError as error:
        sys.exit(f"{error}: {sys.executable} -m pip install torch transformers")
    with Machines(len(TEXTS), MBIT) as machines:
        # The token is the secret that both machines need in order to form a job.
        subprocess.run(
            [*WEIGHTMESH, "token", machines.folder / "token"], cwd=HERE.parent, check=True
        )
        outputs = [machines.folder / text.stem for text in TEXTS]
        trainers = [start_trainer(machines, k, output) for k, output in enumerate(outputs)]
        faults = check(outputs) if all_succeed(trainers) else ["a trainer ended with an error"]
    if faults:
        sys.exit(f"FAILED: {'; '.join(faults)}")


if __name__ == "__main__":
    main()

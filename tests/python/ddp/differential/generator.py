"""Generates the torchrun scripts of the differential test, one from each seed.

Each script runs under real DDP and under `weightmesh run --ddp`. It is a random combination of
*patterns*, habits of real scripts such as a moving average or a periodic save. Its outcome is
chosen first: "right" (it must match DDP), "refused" (weightmesh must reject it), or "stops" (it
must fail after saving its model). Repeated entries in the lists below act as weights.
"""

from . import failing_patterns, periodic_patterns, sharding_patterns, training_patterns
from .script import Script

# Each is a number of machines and their ranks. Small jobs are frequent, because they are cheap.
_SHAPES = [(2, 1)] * 13 + [(2, 2)] * 7 + [(3, 1)] * 4 + [(3, 2)]
_OUTCOMES = ["right"] * 17 + ["refused"] * 2 + ["stops"]
_CANDIDATES = 2000
SHARDED_SEEDS = 100_000  # seeds from here on shard the model or the optimizer
_SHARDED_SHAPES = [(2, 2)] * 7 + [(2, 1), (3, 2)]


def generate(seed):
    script = Script(seed)
    outcomes, shapes = _OUTCOMES, _SHAPES
    if seed >= SHARDED_SEEDS:
        outcomes, shapes = [each for each in outcomes if each != "refused"], _SHARDED_SHAPES
        sharding_patterns.choose_layout(script)
    outcome = script.choose("outcome", *outcomes)
    script.machines, script.ranks = script.choose("machines and ranks", *shapes)
    script.maybe("known length", 0.6)
    if outcome == "refused":
        failing_patterns.add_refused_training(script)
    else:
        training_patterns.add_model(script)
        training_patterns.add_optimizers(script)
    if outcome == "stops":
        training_patterns.add_step(script, failing_patterns.add_missed_collective(script))
    elif outcome == "right":
        bad_batch = training_patterns.choose_bad_batch(script)
        training_patterns.add_step(script, bad_batch)
        _add_periodic_patterns(script)
        training_patterns.add_reset(script, bad_batch)
        periodic_patterns.add_resume(script)
    periodic_patterns.add_ending(script)
    _add_header(script)
    return script


def _add_periodic_patterns(script):
    periodic_patterns.add_ema(script)
    adders = [periodic_patterns.add_evaluation] * 2
    adders += periodic_patterns.add_periodic_save, periodic_patterns.add_collectives
    script.random.shuffle(adders)
    for add in adders:
        add(script)


def _add_header(script):
    options = " ".join(script.launcher_options())
    script.add(
        "header",
        f"# This is the script of seed {script.seed}. Run it in an empty subfolder:",
        *(f"#   weightmesh run {options} ../train.py {each}" for each in script.stop_epochs),
        "# It has these patterns:",
        *sorted(f"#   {topic}: {option}" for topic, option in script.patterns),
    )


def _cost(script):
    """Estimates a script's cost by its number of processes: ranks, agents, launcher and daemon."""
    return script.machines * (script.ranks + 1) + 2


def covering_scripts(first_seed):
    """Returns a few scripts in which every pattern occurs, chosen by greedy set cover."""

    def tested(script):
        """A script that ends early does not test its other patterns."""
        if script.has("outcome", "right"):
            return script.patterns
        return {x for x in script.patterns if x[0] in ("outcome", "refused", "missed collective")}

    seeds = range(first_seed, first_seed + _CANDIDATES)
    sharded = (generate(SHARDED_SEEDS + each) for each in seeds)
    scripts = [*map(generate, seeds), *(each for each in sharded if each.ranks > 1)]
    candidates = {script: tested(script) for script in scripts}
    missing = set().union(*(each.offered for each in candidates))
    chosen = []
    while missing:
        best = max(candidates, key=lambda each: len(candidates[each] & missing) / _cost(each))
        assert candidates[best] & missing, f"no script has {missing}"
        missing -= candidates[best]
        chosen.append(best)
    return chosen

"""Results: runs each training once, and keeps what it gave, so that the work can be resumed."""
import hashlib
import json
import statistics
import sys

from training import Result, train

# A result counts only for the programs that gave it.
_PROGRAMS = ("letter_trainer", "weightmeshd", "../lib/libweightmesh.so")


class Results:
    def __init__(self, folder, programs, daemons):
        self._programs = programs
        self._daemons = daemons
        build = hashlib.sha256(b"".join((programs / name).read_bytes() for name in _PROGRAMS))
        self._folder = folder / f"build-{build.hexdigest()[:12]}"
        self._folder.mkdir(parents=True, exist_ok=True)

    def of(self, training):
        """The Result of a training. Trains if there is none yet."""
        file = self._file(training)
        if not file.exists():
            result = train(training, self._programs, self._daemons)
            write_whole(file, json.dumps(result._asdict()))
        return Result(**json.loads(file.read_text()))

    def of_all(self, trainings):
        """{training: Result}. Prints a line for each training that it has to run."""
        done = {one: self.of(one) for one in trainings if self._file(one).exists()}
        print(f"{len(done)} of {len(trainings)} trainings are done already", file=sys.stderr)
        for one in trainings:
            if one in done:
                continue
            done[one] = self.of(one)
            left = sum(_guess_seconds(other, done) for other in trainings if other not in done)
            print(
                f"[{len(done):3}/{len(trainings)}] {one.method.title:21} {one.workers:2} workers, "
                f"seed {one.seed}: {done[one].accuracy:5.2f} %   about {left / 60:.0f} min left",
                file=sys.stderr,
            )
        return done

    def _file(self, training):
        return self._folder / (",".join(word.lstrip("-") for word in training.arguments()) + ".json")


def write_whole(file, text):
    """If the program is stopped meanwhile, the file is the old one or the new one."""
    draft = file.with_name(file.name + ".new")
    draft.write_text(text)
    draft.replace(file)


def _guess_seconds(training, done):
    """As long as another seed took, or else as long as the average training."""
    alike = [done[one] for one in done if one._replace(seed=training.seed) == training]
    return statistics.fmean(result.seconds for result in alike or done.values())

"""Trainer: one process of letter_trainer, the example program that the demo runs.

That program learns to read letters (UCI Letter), with a daemon or as a baseline without one. At its
end it writes its accuracy and other results to a JSON file, which this class reads.
"""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from .child import Child, Failure
from .options import Options


def flags(**values: object) -> list[str]:
    """flags(pace_ms=20) is ["--pace-ms", "20"]."""
    pairs = ((f"--{name.replace('_', '-')}", str(value)) for name, value in values.items())
    return [word for pair in pairs for word in pair]


class Trainer(Child):
    """`result` is the file for its results."""

    def __init__(self, options: Options, name: str, log: Path, result: Path) -> None:
        super().__init__(name, log)
        self.result = result
        self._options = options

    def start(self, *arguments: str, prints_result: bool = False) -> None:
        """Starts it. With `prints_result`, its standard output is the result, and not its log."""
        data = flags(data=self._options.data) if self._options.data else []
        self.result.unlink(missing_ok=True)
        printed = self.result if prints_result else self.log
        with self.log.open("ab") as log, printed.open("ab") as output:
            self.spawn(
                [self._options.letter_trainer, *arguments, *data],
                env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},  # many trainers share the cores
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=log,
            )

    def read(self, *keys: str) -> dict[str, Any]:
        """Returns the numbers, or lists of numbers, with these keys from its result.

        Raises Failure if the file or a key is missing.
        """
        try:
            found = json.loads(self.result.read_bytes())
        except FileNotFoundError:
            raise Failure(f"the trainer did not write {self.result}") from None
        except ValueError as error:
            raise Failure(f"{self.result} is not valid JSON: {error}") from None
        for key in keys:
            if key not in found or isinstance(found[key], (str, dict)):
                raise Failure(f'{self.result} has no number "{key}"')
        # The trainer writes null for a number that is not finite.
        return {key: 0 if found[key] is None else found[key] for key in keys}

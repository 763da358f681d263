"""The version number of this package, and the oldest PyTorch that it works with."""

VERSION = "0.8.0"  # as in the top CMakeLists.txt: the package loads no library of another release


def is_pytorch_too_old(version: str) -> bool:
    """Before 2.6, a checkpoint could run code even if it was loaded with `weights_only`."""
    return tuple(map(int, version.split(".")[:2])) < (2, 6)

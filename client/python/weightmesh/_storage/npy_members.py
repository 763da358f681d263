"""Reads one array of an .npz archive, after checking the size that the array claims to have.

numpy.load allocates the memory for an array from the shape in its header, before it reads any data.
A false shape would end in a MemoryError, or take all of the machine's memory.
"""

from __future__ import annotations

import math
import zipfile
from typing import Any

from .entries import damaged
from .locations import Location

_DEFLATE_RATIO_MAX = 1032  # no data shrinks further


def read_array(path: Location, archive: zipfile.ZipFile, name: str) -> Any:
    """Returns the array `name`. Raises UnfitCheckpoint if the member is too short for its shape."""
    from numpy.lib import format as npy

    about = archive.getinfo(f"{name}.npy")
    # The archive's own record of the member's size may be false, too.
    ratio = 1 if about.compress_type == zipfile.ZIP_STORED else _DEFLATE_RATIO_MAX
    available = min(about.file_size, ratio * about.compress_size)
    with archive.open(about) as member:
        is_first_version = npy.read_magic(member) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_first_version else npy.read_array_header_2_0
        shape, _, dtype = read_header(member)
        if (claimed := math.prod(shape) * dtype.itemsize) > available:
            cause = f"its array {name} claims to have {claimed} bytes, but has at most {available}"
            raise damaged(path, cause)
        member.seek(0)
        return npy.read_array(member, allow_pickle=False)

"""Removes a binary's demands for new symbol versions of libstdc++, which the wheel brings itself.

auditwheel takes each such demand for a demand on the system, even if the library is in the wheel,
and would refuse the manylinux tag. A symbol without a version binds to the wheel's library just as
well. Demands on glibc stay as they are.

An ELF file has one Elf64_Verneed for each library that it needs, with a linked list of
Elf64_Vernaux, one for each version. A second section gives each symbol the index of its version.
The new versions are unlinked from those lists, and their symbols lose their version. The struct
formats below are the layouts of <elf.h> for 64 bits, little endian, in which "x" skips a byte.
"""

from __future__ import annotations

import struct
from typing import NamedTuple
from collections.abc import Iterator

_NEWEST_OF_MANYLINUX = {"GLIBCXX": (3, 4, 24), "CXXABI": (1, 3, 11)}  # of manylinux_2_28
_SHT_GNU_VERNEED = 0x6FFFFFFE  # the type of the section with the needed versions
_SHT_GNU_VERSYM = 0x6FFFFFFF  # that of the section with each symbol's version
_VER_NDX_GLOBAL = 1  # the index of "no version"
_NEXT_FIELD = 12  # the offset of vn_next and of vna_next


class _Section(NamedTuple):
    type: int
    offset: int
    size: int
    link: int  # the index of the section with its strings


def _sections(elf: bytearray) -> list[_Section]:
    first, size, count = struct.unpack_from("<40xQ10xHH", elf)  # e_shoff, e_shentsize, e_shnum
    return [
        _Section(*struct.unpack_from("<4xI16xQQI", elf, first + k * size)) for k in range(count)
    ]


def _chain(elf: bytearray, offset: int) -> Iterator[int]:
    """The offsets of the entries in a list of Elf64_Verneed or Elf64_Vernaux."""
    yield offset
    while distance := struct.unpack_from("<I", elf, offset + _NEXT_FIELD)[0]:
        offset += distance
        yield offset


def _is_new(version: str) -> bool:
    """Whether a version such as "GLIBCXX_3.4.30" is newer than manylinux allows."""
    family, _, number = version.rpartition("_")
    newest = _NEWEST_OF_MANYLINUX.get(family)
    if newest is None or not number[0].isdigit():
        return False
    return tuple(map(int, number.split("."))) > newest


def _unlink_new(elf: bytearray, library: int, strings: int) -> set[int]:
    """Unlinks the new versions from the Elf64_Verneed at the offset `library`.

    `strings` is the offset of the string table. Returns the indexes of the versions that are gone.
    """
    kept, gone = [], set()
    first_entry = library + struct.unpack_from("<8xI", elf, library)[0]  # vn_aux
    for entry in _chain(elf, first_entry):
        index, name = struct.unpack_from("<6xHI", elf, entry)  # vna_other, vna_name
        version = elf[strings + name : elf.index(0, strings + name)].decode()
        if _is_new(version):
            gone.add(index)
        else:
            kept.append(entry)
    if not kept:  # a list cannot be empty, so this one stays as it is
        return set()
    struct.pack_into("<H", elf, library + 2, len(kept))  # vn_cnt
    struct.pack_into("<I", elf, library + 8, kept[0] - library)  # vn_aux
    # Link the kept entries. The last one gets the distance 0, which ends the list.
    for entry, following in zip(kept, [*kept[1:], kept[-1]]):
        struct.pack_into("<I", elf, entry + _NEXT_FIELD, following - entry)
    return gone


def without_new_cxx_versions(binary: bytes) -> bytes:
    elf = bytearray(binary)
    sections = _sections(elf)
    by_type = {section.type: section for section in sections}
    if _SHT_GNU_VERNEED not in by_type:
        return binary
    needs, symbols = by_type[_SHT_GNU_VERNEED], by_type[_SHT_GNU_VERSYM]
    gone: set[int] = set()
    for library in _chain(elf, needs.offset):
        gone |= _unlink_new(elf, library, sections[needs.link].offset)
    for offset in range(symbols.offset, symbols.offset + symbols.size, 2):
        if struct.unpack_from("<H", elf, offset)[0] in gone:
            struct.pack_into("<H", elf, offset, _VER_NDX_GLOBAL)
    return bytes(elf)

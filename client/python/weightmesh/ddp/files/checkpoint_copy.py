"""CheckpointCopy: before the scripts start, gives all machines the checkpoint that one has written.

Scripts usually save on rank 0 alone, and resume on all ranks. Without a shared disk the other
machines would lack the files. So the *agents*, which replace torchrun under `weightmesh run --ddp`,
do this before each start of the script:

1. Each reads its SaveRecord, a hidden file that lists the files of the script's saves. The *source*
   is the machine with the newest save.
2. The source offers its files by their *stamps*, which are the size and the modification time.
3. Machines whose stamps differ get the files that the script is likely to read, under the same
   names. On a shared disk nothing differs, and nothing is copied.

A *start* is one launch or restart of the script, and a *job* is a series of starts that resume from
each other.

A ScriptSave is one entry of the record: the files that the script wrote at one step. The *last
checkpoint* is the newest save with an optimizer's state, or else the newest save. The record's
`received` has the stamps of the files that earlier copies have put on this disk.

For each start the agent calls `stored_step`, and then `run`, or `without_copy` if it joins a
running job. It calls `insist` before a restart, and `mark_finished` when the script has succeeded.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from pathlib import Path
from typing import Any, Callable, NamedTuple, Union
from collections.abc import Sequence

from ..._base.folder import local_folders
from ..._base.messages import say
from . import copy_permissions
from .copy_permissions import CopyPermissions
from .save_record import (
    SaveRecord,
    ScriptSave,
    StartInfo,
    describe,
    keep_files,
    make_link,
    recorded_name,
    stamp_of,
)

# An all-gather of the agents, through JSON. The result is by node rank.
Gather = Callable[[object], list[Any]]
# By name: the stamp of a file, or the target of a symbolic link.
_Offer = dict[str, Union[list[int], str]]


class _Report(NamedTuple):
    """What each agent tells the others about the checkpoints on its disk."""

    job: int  # a random number that identifies the job across its starts
    # Which start of the job wrote the last checkpoint, and at which step. Empty without a record.
    position: list[int]
    restart_count: int
    insists: bool  # see CheckpointCopy.insist
    is_resumable: bool  # that checkpoint exists, and its job has not finished

    def has_same_save(self, other: _Report) -> bool:
        return (self.job, self.position) == (other.job, other.position)


class CheckpointCopy:
    """It lives as long as the agent. poll() raises if the agent is to end."""

    def __init__(self, command: Sequence[str], poll: Callable[[], object]) -> None:
        self._command, self._poll = command, poll
        self._folder = os.getcwd()
        self.record_path = _record_path(command)
        self._insists = False  # a copy is needed, although the last start has finished
        self._needed: set[str] = set()  # files that the script has tried to read
        self.lacks_files = False  # the last checkpoint seemed unneeded, so it was not copied here

    def insist(self, needed: str = "") -> None:
        """Makes the next start copy the last checkpoint, and the save with the file `needed`."""
        self._insists, self.lacks_files = True, False
        self._needed.add(needed)

    def stored_step(self) -> int:
        """The step of the last checkpoint that still exists on this disk, or 0."""
        save = SaveRecord.read(self.record_path).last_checkpoint()
        return save.step if save and save.exists() else 0

    def mark_finished(self) -> None:
        """Notes that the script has ended well, so that its next start is taken for a new job."""
        if (record := SaveRecord.read(self.record_path)).saves:
            record.is_finished = True
            record.write(self.record_path)

    def without_copy(self, job: int, start: int, restart_count: int) -> StartInfo:
        """What the ranks must know if no checkpoint is copied."""
        return StartInfo(self.record_path, self._folder, job, start, restart_count)

    def run(
        self, gather: Gather, node_rank: int, restart_count: int, can_resume: bool
    ) -> StartInfo:
        """Finds the source, copies what other machines lack, and returns what the ranks must know.

        `can_resume` says that the user has given the script's arguments for that. All agents call
        it. It raises TransferError if a machine dies, and OSError.
        """
        record = SaveRecord.read(self.record_path)
        last = record.last_checkpoint()
        position = [last.start, last.step] if last else []
        own = _Report(
            job=record.job or secrets.randbits(63),
            position=position,
            restart_count=restart_count,
            insists=self._insists,
            is_resumable=last is not None and last.exists() and not record.is_finished,
        )
        reports = [_Report(*each) for each in gather(list(own))]
        job, source = _find_job_and_source(reports)
        restart_count = max(each.restart_count for each in reports)
        info = self.without_copy(job, start=0, restart_count=restart_count)
        if not reports[source].position:  # no machine has a checkpoint
            return info

        is_source = node_rank == source
        insists = any(each.insists for each in reports)
        # The source broadcasts all its recorded files, and the saves that are worth a copy.
        own_offer = self._make_offer(record, insists, is_rank_0=source == 0) if is_source else None
        offer, saves = gather(own_offer)[source]
        chosen = [ScriptSave(*each) for each in saves]
        description = gather(copy_permissions.describe(offer) if is_source else None)[source]
        permissions = CopyPermissions(description)
        # Some scripts save on each machine, which then keeps its own optimizer state.
        own_files: set[str] = set()
        if last is not None and reports[node_rank].has_same_save(reports[source]):
            own_files = {x for x in last.files if x not in record.received and stamp_of(x)}
        lacking_here = [x for x in offer if x not in own_files and describe(x) != offer[x]]
        lacking_by_node = gather(lacking_here)
        lacking_anywhere = {name for each in lacking_by_node for name in each}
        to_copy = lacking_anywhere.intersection(name for each in chosen for name in each.files)
        # No save was chosen, because the script seemed to begin a new job.
        self.lacks_files = bool(lacking_here) and not chosen

        files = {name: offer[name] for name in sorted(to_copy)}
        receivers = {k for k, each in enumerate(lacking_by_node) if to_copy.intersection(each)}
        nodes = {source, *receivers}
        if files:
            # All machines use the source's random number as the id of the transfer.
            transfer_id = gather(secrets.randbits(63) + 1)[source]
            if node_rank in nodes:
                participants = transfer_id, len(nodes)
                wanted, step = set(lacking_here), chosen[-1].step
                self._copy(files, wanted, permissions, record, participants, step)
        if not is_source and (chosen or record.received):
            self._update_record(record, job, chosen, offer)
            # The user may have made an original private since an earlier start copied it.
            for name in record.received.keys() & offer.keys():
                permissions.of_file(name).apply(Path(name))
        start, step = reports[source].position
        # The ranks check that the script resumes from `expected_step`. If the source's script opens
        # an `uncopied` file, they request a restart with a copy of it.
        must_resume = reports[source].is_resumable and (restart_count > 0 or can_resume)
        return info._replace(
            start=start + 1,
            expected_step=step if must_resume else 0,
            uncopied=sorted(lacking_anywhere - to_copy) if is_source else [],
        )

    def _make_offer(
        self, record: SaveRecord, insists: bool, is_rank_0: bool
    ) -> tuple[_Offer, list[ScriptSave]]:
        """Returns the source's recorded files, and the saves that the script is likely to read.

        Only those saves are copied. They are the last checkpoint and any save that the command line
        names, if the script is likely to resume at all. If the guess is wrong, the machines restart
        when the script opens another save. A new rank 0 also gets saves such as best.pt.
        """
        names = {name for save in record.saves for name in save.files}
        # The record `is_finished` if the last start ended with 0, which suggests a new job.
        may_resume = insists or not record.is_finished or "resume" in " ".join(self._command)
        arguments = self._command if may_resume else ()
        # Each argument may be a path, also in the form --option=PATH.
        named_paths = {recorded_name(x.rpartition("=")[2] or ".", self._folder) for x in arguments}
        chosen = list(filter(None, map(record.find, self._needed | named_paths)))
        for folder in named_paths - {"."}:  # an argument may name a folder with one checkpoint
            inside = [x for x in record.saves if x.files and os.path.dirname(x.files[0]) == folder]
            if len(inside) == 1:
                chosen += inside
        if may_resume and is_rank_0:
            chosen += filter(None, [record.last_checkpoint()])
        elif may_resume:
            chosen += record.worth_keeping()
        offer = {name: found for name in sorted(names) if (found := describe(name))}
        return offer, [each for each in record.saves if each in chosen]

    def _copy(
        self,
        files: _Offer,
        wanted: set[str],
        permissions: CopyPermissions,
        record: SaveRecord,
        participants: tuple[int, int],
        step: int,
    ) -> None:
        """Sends or receives `files`. `participants` has the transfer's id and its machine count.

        `wanted` are the files that this machine lacks, and is empty on the source. A different file
        of the same name is moved aside, unless an earlier copy has put it there.
        """
        from .file_transfer import FileTransfer  # most starts need neither it nor the library

        stamps = {name: each for name, each in files.items() if not isinstance(each, str)}
        for name in wanted.intersection(files):
            permissions.make_folders(name)
        with contextlib.closing(
            FileTransfer(stamps, wanted, permissions.of_file, f"the checkpoint of step {step}")
        ) as transfer:
            transfer.run(*participants, self._poll)
            links = {k: x for k, x in files.items() if isinstance(x, str) and k in wanted}
            # `drafts` are the received files, still under temporary names. Another agent with the
            # same disk may have been faster.
            to_write = [x for x in (*transfer.drafts, *links) if describe(x) != files[x]]
            # Existing files that no earlier copy has put here are this machine's own.
            aside = [
                x for x in to_write if os.path.lexists(x) and stamp_of(x) != record.received.get(x)
            ]
            # A truncated file must not destroy a whole one either.
            aside += [x for x in transfer.drafts if x not in aside and transfer.is_cut_short(x)]
            aside = [x for x in aside if not os.path.islink(x)]
            if aside:
                kept = keep_files(aside, self.record_path, self._folder)
                say(f"this machine's own {aside[0]} has other content, and is kept in {kept}")
            for name in to_write:
                if name in links:
                    make_link(name, links[name])
                else:
                    transfer.commit(name)
        # With the source's time, the stamps are equal at the next start.
        for name in wanted.intersection(stamps):
            with contextlib.suppress(OSError):
                _, modified_ns = stamps[name]
                os.utime(name, ns=(modified_ns, modified_ns))
            if name in transfer.drafts:
                record.received[name] = stamp_of(name)

    def _update_record(
        self, record: SaveRecord, job: int, chosen: list[ScriptSave], offer: _Offer
    ) -> None:
        """Notes the received saves, and removes the copies whose originals are gone."""
        # A file that has changed since its copy now counts as this machine's own.
        record.received = {k: x for k, x in record.received.items() if stamp_of(k) == x}
        if record.received and not offer:  # the user has removed the originals, to start over
            kept = keep_files(record.received, self.record_path, self._folder)
            say(f"the job's checkpoints are gone, so this machine's copies have moved to {kept}")
            record.received = {}
        # The script removes its old checkpoints only on the machine that writes them. Their copies
        # are removed here, but only if a chosen save still exists to take their place.
        has_newer = any(name in offer for save in chosen for name in save.files)
        outdated = record.received.keys() - offer.keys() if has_newer else ()
        for name in outdated:
            del record.received[name]
            with contextlib.suppress(OSError):
                os.unlink(name)
                os.rmdir(os.path.dirname(name))
        for save in chosen:
            record.add(job, save)
        record.write(self.record_path)


def _find_job_and_source(reports: list[_Report]) -> tuple[int, int]:
    """Returns the job's number, and the node rank of the machine with that job's newest save.

    The job is that of the lowest machine with a checkpoint. Saves of other jobs do not count.
    """
    job = next((each for each in reports if each.position), reports[0]).job
    source = max(range(len(reports)), key=lambda k: (reports[k].job == job, reports[k].position))
    return job, source


def _record_path(command: Sequence[str]) -> str:
    """The path of the SaveRecord. Its name depends only on the script's name.

    The arguments do not count, because a resume may have other ones.
    """
    program = command[2] if "-m" in command[1:2] else command[0]  # python -m MODULE
    script = next((x for x in command if x.endswith(".py")), program)
    folders, key = local_folders(), os.path.basename(script)
    # A read-only working folder gets a record in a shared local folder, so the key must name it.
    if not os.access(folders[0], os.W_OK):
        key = f"{folders.pop(0)} {key}"
    return str(folders[0] / f".weightmesh-saves-{hashlib.sha256(os.fsencode(key)).hexdigest()[:8]}")

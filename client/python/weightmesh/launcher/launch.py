"""One `weightmesh run` on one machine: start the daemon, join the job, run the trainers, leave.

This module has the order of the steps, and the modules that it imports implement them. Its terms:

- A *launch* is one `weightmesh run`, and a *job* is the launches on all machines, its *members*.
- The *first* machine opens a job, and the others join through any member, with the job's secret
  *token*. A job is *open* if other machines can take part.
- A *trainer* is a process that runs the user's script, and trains a *replica* of the model.
- The *daemon* exchanges the replicas' weights with the other machines. Node supervises it.

`_job` is the channel to the daemon. update() sends the state of this launch, and poll() fetches
that of the whole job:

- `has_begun`: the training has started somewhere. `has_trained`: this machine has taken part.
- `awaited_failure` describes another machine that has failed before the start, and may return.
- "is_over": a trainer has finished, and no replica trains. "is_stopped": by `weightmesh stop`.
- "opener_is_lost": the first machine has not finished, and does not answer.
- "awaits_lost": our daemon stays to tell lost machines that the job is over.

Stop is an error with a message and an exit code. The code JOB_IS_OVER tells a supervisor not to
start the command again.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import secrets
import shlex
import socket
import time
from pathlib import Path

from .. import _trainer_events, _once
from .. import _regime
from .._job import JOB_START_OVER_VARIABLE
from .._secrets import without_url_secrets
from ..ddp import plan
from . import ended_job, job_token, file_collisions, ports, slurm, start_over, unused_token
from .addresses import CONTROL_PORT
from .children import end_children
from .console import Console
from .ctl import Ctl, DaemonClient
from .folder import boot_id
from .handshakes import Handshakes, peer_name
from .job_link import JobLink
from .job_token import Token
from .join_files import JoinFiles, JoinTarget
from .messages import JOB_IS_OVER, Stop, report_error, say
from .reporter import Reporter
from .node import Node
from .programs import Programs
from .progress import describe_losses, describe_survivors, summarize
from .rendezvous import Rendezvous
from .request import Request
from .signals import ENDING, Signals
from .trainers import Trainers
from .trainer_monitor import STOPPED, TOO_LATE, TrainerMonitor

_PAUSE_SECONDS = 0.25  # the polling interval while the launch ends; a signal wakes us at once
# How long the daemon may take to tell the other machines that we leave, before it is killed.
_DRAIN_SECONDS_MAX = 60
_ONE_FOLDER = (
    "all replicas run in the same folder, and each believes that it is rank 0. Write files only "
    "`if weightmesh.is_writer(folder)`. The checkpoints that Mesh writes are safe without that"
)


def _machine_id(request: Request, hosts: ports.Hosts) -> int:
    """An id by which the job recognizes this machine when it returns after a restart.

    The host name is unsuitable, because each new container has another. The address alone is not
    enough, because machines behind different routers may have the same one.
    """
    try:
        system = boot_id()
    except OSError:
        system = socket.gethostname()
    public_port = request.address.port if request.address else 0
    task_number = request.task.number if request.task else None
    place = f"{system} {hosts.advertised} {public_port} {task_number}"
    return int(hashlib.sha256(place.encode()).hexdigest()[:16], 16) or 1  # 0 is not a valid id


class Launch:
    """One launch, which goes through three phases.

    enter  Starts the daemon, `_node`, and finds the job. No trainer runs yet, so a terminating
           signal simply raises SystemExit.
    train  `_monitor` supervises the trainers, and forwards signals. A notebook has no `_monitor`.
    leave  Follows either phase, also after an error. The trainers end before the daemon does.
    """

    def __init__(self, request: Request, programs: Programs, folder: Path) -> None:
        self._request = request
        self._programs = programs
        self._folder = folder
        self._task = task = request.slurm  # None unless this is one of several tasks of an srun
        self._join_files = JoinFiles(task, request.command) if task else None
        self._is_later_task = task is not None and task.number != 0  # it prints no advice
        self._is_first = not request.members and not self._is_later_task
        self._token = request.token or Token.draw()
        # Whether the token is a new one, which the user must copy to the other machines.
        self._draws_token = self._is_first and request.is_open and not (request.token or task)
        self._start_over: dict[str, str] = {}  # environment variables for the trainers
        self._job = JobLink()  # the daemon's view of the job; `_enter` replaces this empty one
        self._node: Node | None = None
        self._monitor: TrainerMonitor | None = None
        self._client: DaemonClient | None = None  # stays None on later tasks: they print no summary
        self._summary: list[str] = []  # the lines to print at the very end
        self._console: Console | None = None
        self._reporter: Reporter | None = None
        host = re.sub(r"[^A-Za-z0-9_-]", "_", socket.gethostname().partition(".")[0]) or "machine"
        self._title = f"task {task.number} on {host}" if task else host  # this machine in messages
        # The prefix of the replicas' names. It is randomized, because clones may share a host name.
        self._machine = f"{host}-{secrets.token_hex(3)}" if request.is_open else host

    def run(self, signals: Signals) -> int:
        """Runs all three phases, and returns the exit code."""
        failure = ""
        code = 1
        try:
            with signals.interrupting():
                node, replicas = self._enter()
            code = self._train(node, replicas, signals)
        except (RuntimeError, OSError) as error:
            code, failure = report_error(error), str(error)
        finally:
            self._leave(code, failure, signals)
        return code

    def _enter(self) -> tuple[Node, int]:
        """Starts the daemon, and waits until it has joined the job.

        Returns the daemon, and the number of replicas with which the job begins.
        """
        request, join_files = self._request, self._join_files
        # 1. Settle the token, and the members through which to join.
        if self._is_first and request.is_open and request.token_file:
            # Refuses once if the previous launch has noted that this token's job is finished.
            ended_job.raise_if_ended(request.token_file, self._token)
        if self._draws_token and (unused := unused_token.take(request)):
            self._token = unused
            say("the previous launch failed before training began, so its token is used again")
        # Under Slurm, a launch that follows a failure on this node returns to the same job.
        earlier = join_files.of_earlier_launch() if join_files else None
        members, target = request.members, earlier
        if join_files and not self._is_first:
            target = join_files.take(request.join_seconds)
            members = [target.address]
        if target:
            self._token = target.token
        # 2. Probe those members with a certificate derived from the token, and choose our address.
        ctl = Ctl(self._programs.ctl, self._folder / "tls", self._token)
        handshakes = Handshakes(ctl.user_certificate)
        rendezvous = Rendezvous(members, handshakes, request.join_seconds) if members else None
        replicas = rendezvous.replicas if rendezvous else request.replicas or request.local
        hosts = ports.choose_hosts(request, rendezvous.own_host if rendezvous else None)
        # With a token that is not new, this launch may be a restart within a running job.
        known_token = earlier if join_files else request.token
        may_return = request.is_open and known_token is not None
        needs_same_port = self._is_first or ports.fixed_port(request)
        if may_return and needs_same_port and not join_files:
            # The previous launch of this job may still be ending, and hold the port.
            ports.await_predecessor(request, hosts, handshakes)
        # 3. Start the daemon.
        self._job = JobLink(
            machine=str(_machine_id(request, hosts)),
            opens=self._is_first,
            replicas=replicas if request.is_open else 0,
            # No other machine can take the place of one that fails.
            is_fixed=join_files is not None or not request.is_open,
            may_return=may_return,
            trainers=request.local,
        )
        self._start_over = start_over.variables(request, self._is_first)
        # The name in our certificate tells other launchers the job's size and its start-over id.
        name = peer_name(self._machine, replicas, self._learn_start_over(rendezvous))
        options = [f"--tls={ctl.certify('peer', name)}"]
        options += [f"--seed={member}" for member in members]
        former_port = earlier.address.port if earlier and self._is_first else 0
        free = ports.ports_to_try(request, hosts, self._token, former_port)
        node = Node(self._programs.daemon, self._folder, request, hosts, free, options, self._job)
        self._node = node
        # 4. Wait until it has found the job. Slurm's task 0 tells the other tasks where to look.
        if rendezvous:
            rendezvous.await_job(node, self._job, join_files)
            if join_files:
                join_files.acknowledge()
            replicas = self._job.replicas or rendezvous.replicas
            self._learn_start_over(rendezvous)
        elif join_files:
            join_files.publish(JoinTarget(self._token, node.address))
        if self._job.flag("is_over"):
            raise Stop(STOPPED if self._job.flag("is_stopped") else TOO_LATE, JOB_IS_OVER)
        node.show_warnings()
        if not self._is_later_task:
            self._announce(node, ctl, hosts, replicas)
        return node, replicas

    def _learn_start_over(self, rendezvous: Rendezvous | None) -> str:
        """Returns the id of the job's --start-over request, or "" if it has none.

        A machine that joins learns the id from the member that it has reached, and keeps it for its
        trainers.
        """
        if rendezvous and rendezvous.start_over:
            self._start_over[JOB_START_OVER_VARIABLE] = rendezvous.start_over
        return self._start_over.get(JOB_START_OVER_VARIABLE, "")

    @property
    def _run_id(self) -> str:
        return os.environ.get("WEIGHTMESH_RUN_ID") or self._token.run_id()

    def _announce(self, node: Node, ctl: Ctl, hosts: ports.Hosts, replicas: int) -> None:
        """Prints the first lines: the run's name, the status page, and how others can join."""
        request = self._request
        say(
            f"run {self._run_id} starts when it has {replicas} replica{'s' if replicas > 1 else ''}"
        )
        if node.page is not None:
            say(f"{node.page} shows the mesh live; in a terminal, use `weightmesh status`")
        client = DaemonClient(self._programs.ctl, node.inner_address, ctl.user_certificate)
        self._client = client
        say(f"to ask the daemon: {client.line_for_user()} topology")
        if not request.is_open:
            if request.task is None and (unused := slurm.describe_unused_nodes(os.environ)):
                say(unused)
            return
        port = node.inner_address.port
        is_port_taken = request.port is None and port != CONTROL_PORT
        if self._is_first and is_port_taken and not request.task:
            say(
                f"port {CONTROL_PORT} is in use, so this job uses port {port}: include it in --join"
            )
        # Advice if other machines may be unable to reach this address.
        if reach := ports.describe_reach(request, hosts):
            say(reach)
        if self._is_first:
            say(self._join_line(node))
        else:
            say(f"joined; others with the token can also join here: --join {node.address}")

    def _join_line(self, node: Node) -> str:
        """The command for the other machines. It has the token only if we have generated that."""
        request = self._request
        file = str(self._join_files.kept) if self._join_files else request.token_file
        options = ["--join", str(node.address)]
        if file is not None:
            how = "with a copy of the token's file"
            options = ["--token-file", file, *options]
        elif request.token is not None:
            how = f"with the same {job_token.VARIABLE}"
        else:
            how = "keep the token secret"
            options = ["--join", f"{self._token.digits}@{node.address}"]
        if request.local > 1:
            options += ["--local", str(request.local)]
        if request.ddp:
            options += request.ddp.options()
        if request.ranks:
            options.append("--ranks")
        if request.restarts_max > 0:
            options += ["--max-restarts", str(request.restarts_max)]
        command = list(map(without_url_secrets, request.command))
        if command != list(request.command):
            how += "; fill in the *** of the URL"
        line = shlex.join(["weightmesh", "run", *options, *command])
        return f"on each other machine ({how}):\n\n    {line}\n"

    def _variables(self, node: Node, replicas: int) -> dict[str, str]:
        """The variables by which the script's weightmesh.Mesh finds its daemon and run."""
        return {
            "WEIGHTMESH_SOCKET": node.daemon.socket,
            "WEIGHTMESH_RUN_ID": self._run_id,
            "WEIGHTMESH_REPLICAS_MIN": str(replicas),
            "WEIGHTMESH_MUST_JOIN": str(int(self._request.is_open)),
            **self._start_over,
            **({_regime.VARIABLE: self._request.regime} if self._request.regime else {}),
        }

    def _train(self, node: Node, replicas: int, signals: Signals) -> int:
        """Starts the trainers, and returns the exit code once all of them have ended."""
        request = self._request
        common = {**os.environ, **self._variables(node, replicas)}
        if request.local > 1:
            # The folder through which the trainers avoid printing the same warning: see _once.py.
            said = self._folder / "said"
            said.mkdir()
            common[_once.VARIABLE] = str(said)
        # Whether several copies of the script share a folder, and each takes itself for rank 0.
        has_copies = self._task is not None or (request.local > 1 and not request.ranks)
        is_speaker = not self._is_later_task
        if request.ddp:
            common["TORCHELASTIC_MAX_RESTARTS"] = str(request.restarts_max)
            if request.ddp.nproc_per_node not in ("", "1"):  # as torchrun does
                common.setdefault("OMP_NUM_THREADS", "1")
        elif is_speaker and plan.looks_like_ddp(request.command):
            say(f"the script seems to create no Mesh, so it trains alone. {plan.FLAG_ADVICE}")
        # The script seems to write files, so its copies could overwrite each other's.
        elif has_copies and is_speaker and file_collisions.may_collide(request.command):
            say(_ONE_FOLDER)
        self._console = console = Console(request.local, "rank" if request.ranks else "replica")
        self._reporter = reporter = Reporter(self._folder / "news", console)
        common[_trainer_events.FOLDER_VARIABLE] = str(reporter.folder)
        trainers = Trainers(request, common, self._machine, console, reporter)
        late_at = time.monotonic() + request.join_seconds

        def absent() -> str:
            """Describes a Slurm task that has not joined in time. Empty if there is none."""
            is_late = time.monotonic() > late_at
            tasks = self._join_files.pending() if self._join_files and is_late else []
            return (
                f"task {tasks[0]} has not joined within {request.join_seconds} s" if tasks else ""
            )

        self._monitor = TrainerMonitor(trainers, node, self._job, signals, self._title, absent)
        return self._monitor.run()

    def _leave(self, code: int, failure: str, signals: Signals) -> None:
        """Ends all children, and leaves the files that the next launch on this machine needs.

        Before the daemon exits, it tells the other machines how this launch has ended.
        """
        monitor, job = self._monitor, self._job
        is_stopped = monitor.is_stopped if monitor else not failure  # by a signal
        has_finished = code == JOB_IS_OVER or (code == 0 and not is_stopped)
        if monitor is None and failure and not has_finished:
            job.update(failure=f"the launcher of {self._title} has failed ({failure})")
        if self._join_files:
            reason = failure or (monitor.failure if monitor else "") or "task 0 has finished"
            # Tells the Slurm tasks that have not joined yet why the job has ended.
            self._join_files.withdraw("" if is_stopped and not failure else reason)
            self._join_files.acknowledge()
        if self._node is not None:
            end_children(spared=[self._node.daemon.pid])
            self._node.show_repeats()
            if monitor and code in (0, JOB_IS_OVER) and job.has_trained:
                self._summary = self._summarize(self._node)
            # The user has pressed Ctrl-C.
            if monitor and monitor.is_interrupted:
                self._summary += self._describe_others(self._node)
            job.update(trainers=0, has_finished=has_finished, leaves=True)
            self._await_daemon(self._node, signals)
        # Only the daemon's last state is sure to show a run that has just started.
        self._prepare_next_launch(code, has_finished, is_stopped)
        self._conclude(code == 0 and not is_stopped, signals)

    def _prepare_next_launch(self, code: int, has_finished: bool, is_stopped: bool) -> None:
        """Writes or removes the files that tell the next launch here which job it belongs to."""
        monitor, job = self._monitor, self._job
        # A Slurm task returns to its job only after a failure in training.
        if self._join_files and (has_finished or is_stopped or not job.has_begun):
            self._join_files.kept.unlink(missing_ok=True)
        # If the first machine has missed the job's end, its restart must not begin a new job. But a
        # job that an operator or a scheduler has stopped is meant to be resumed.
        first_missed_end = not has_finished if self._is_first else job.flag("opener_is_lost")
        # An operator has stopped the job, or a signal to one machine has ended it on all.
        was_steered = job.flag("is_stopped") or (monitor is not None and monitor.was_steered)
        was_preempted = self._reporter is not None and self._reporter.was_preempted
        has_ended = job.flag("is_over") and not (was_steered or was_preempted)
        if has_ended and first_missed_end and self._request.token_file and not self._join_files:
            ended_job.note_end(self._request.token_file, self._token)
        # After a failure before the start, the other machines still wait with this token.
        has_failed = job.awaited_failure or (code and not is_stopped)  # elsewhere, or here
        if self._draws_token and monitor is not None and has_failed and not job.has_begun:
            unused_token.keep(self._request, self._token)
        if self._is_first and monitor is not None:
            # Forgets the --start-over request if its job has ended.
            start_over.conclude(self._request, code)

    def _summarize(self, node: Node) -> list[str]:
        """The summary of the longest training run. A job has one for each model, or FSDP2 shard."""
        if self._client is None:
            return []
        client = self._client._replace(address=node.inner_address)
        run = max(client.progress().values(), key=lambda each: each["seconds"], default=None)
        try:
            return [*summarize(run), *describe_losses(run, client.query("topology"))] if run else []
        except (RuntimeError, OSError):  # the daemon has ended meanwhile
            return []

    def _describe_others(self, node: Node) -> list[str]:
        """Warns after Ctrl-C that the other machines keep training, and may cost money."""
        with contextlib.suppress(RuntimeError, OSError):
            if self._client is not None and self._task is None:
                topology = self._client._replace(address=node.inner_address).query("topology")
                had_rank_0 = bool(self._request.ddp and self._is_first)
                return describe_survivors(topology, had_rank_0)
        return []

    def _conclude(self, has_succeeded: bool, signals: Signals) -> None:
        """Prints the final messages, and waits until the trainers' output is flushed."""
        if self._reporter is None or self._console is None or self._node is None:
            return
        has_final_state = self._node.daemon.poll() == 0  # otherwise its last state may be missing
        asks_for_help = not {"-h", "--help"}.isdisjoint(self._request.command)
        should_have_trained = has_succeeded and has_final_state and not asks_for_help
        self._reporter.conclude(self._job.has_trained, should_have_trained, bool(self._request.ddp))
        for line in self._summary:
            say(line)
        while not self._console.finish(_PAUSE_SECONDS):
            if any(number in ENDING for number in signals.wait(0)):
                break

    def _await_daemon(self, node: Node, signals: Signals) -> None:
        """Waits until the daemon has left the job. A timeout or an ending signal kills it."""
        end = time.monotonic() + _DRAIN_SECONDS_MAX
        has_logged = False
        while node.daemon.poll() is None and time.monotonic() < end:
            if any(number in ENDING for number in signals.wait(_PAUSE_SECONDS)):
                break
            self._job.poll()
            if self._job.flag("awaits_lost") and not has_logged:
                has_logged = True
                say("waiting a few seconds to notify an unreachable machine that the job has ended")
        self._job.poll()
        node.daemon.kill()

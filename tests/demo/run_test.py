"""End-to-end tests of weightmesh_demo, with real daemons and trainers and a short training.

They check its report, that each failure is explained, and that no process stays behind. A *round*
is one training step with an exchange of weights. With --chaos the demo injects faults (*strikes*).
"""

import json
import os
import re
import resource
import signal
import time

from demos import PROGRAMS, RECORDED, DemoTest, options_of
from weightmesh_demo import watch
from weightmesh_demo.child import Failure
from weightmesh_demo.cluster import Cluster

ENDLESS = "--nodes 2 --rounds 1000000 --pace-ms 50"
# The log line of a known abort in UCX, which the demo tolerates only under --chaos.
UCX_SAYS = "Assertion `(req->send.wireup.type == UCP_WIREUP_MSG_EP_REMOVED) || ..."


def shape(value):
    """Replaces each value of a JSON report by its type, so that only the fields are compared."""
    if isinstance(value, dict):
        return {key: shape(each) for key, each in value.items()}
    if isinstance(value, list):
        return list(map(shape, value))
    return float if type(value) is int else type(value)


class RunTest(DemoTest):
    def trainer(self, script):
        """Returns the demo's option for a trainer that runs the shell code `script` first."""
        path = self.work / "trainer"
        path.write_text(f'#!/bin/sh\n{script}\nexec "{PROGRAMS}/letter_trainer" "$@"\n')
        path.chmod(0o755)
        return f"--letter-trainer={path}"

    def start_until(self, line, pattern):
        demo = self.start(line)
        if not any(re.search(pattern, printed) for printed in iter(demo.stdout.readline, "")):
            self.fail(demo.stderr.read())
        return demo

    def test_it_trains_and_reports_the_fields_of_earlier_releases(self):
        patient = self.trainer('[ "$2" = mesh ] && set -- "$@" --round-deadline-ms 60000')
        output, _ = self.finish(self.start(f"--nodes 3 --rounds 30 --output json {patient}"))
        report = json.loads(output)
        self.assertEqual(shape(report), shape(json.loads((RECORDED / "plain.json").read_text())))
        for replica in report["replicas"]:
            self.assertEqual((replica["alone"], replica["rounds_published"]), (False, 30))
            self.assertEqual([replica["pulls"]["ARRIVED"], sum(replica["arrived_from"])], [540] * 2)
        self.assertGreater(report["all_reduce"]["accuracy"], 0)

    def test_a_daemon_is_killed_and_the_others_keep_running(self):
        line = "--nodes 3 --rounds 30 --pace-ms 20 --kill 1@5 --no-baselines --keep-running"
        demo = self.start_until(line, "its daemon was killed")
        self.assertIn("Ctrl-C ends the daemons.\n", iter(demo.stdout.readline, ""))
        self.assertEqual(sum(b"--attach-socket" in each for each in self.processes()), 2)
        demo.terminate()
        self.finish(demo)

    def test_ctrl_c_ends_everything_in_order(self):
        demo = self.start_until(ENDLESS, "ARRIVED [1-9]")
        demo.send_signal(signal.SIGINT)
        self.assertIn("weightmesh_demo: interrupted\n", self.finish(demo, 1)[1])
        self.assertIn("stopped", (self.work / "daemon-0.log").read_text())

    def test_no_process_outlives_kill_9(self):
        demo = self.start_until(ENDLESS, "ARRIVED [1-9]")
        self.assertEqual(len(self.processes()), 5)
        demo.kill()
        end = time.monotonic() + 60
        while self.processes() and time.monotonic() < end:
            time.sleep(0.01)
        self.finish(demo, -signal.SIGKILL)

    def test_failures_say_why(self):
        no_result = """[ "$1" = --evaluate ] && echo {} && exit"""
        no_join = """case "$*" in *--join*) echo no, never; exit 1 ;; esac"""
        numbers = ("accuracy", "final_loss", "seconds", "first_round", "rejoins")
        result = json.dumps({**dict.fromkeys(numbers), "alone": True, "mean_model_accuracy": 0})
        alone = f"echo '{result}' | tee {self.work}/replica-0.json; exit"
        one = "--nodes 1 --rounds 1 --no-baselines"
        for line, script, code, expected in [
            ("--help", "", 0, "^$"),
            ("--nodes 0", "", 2, "^weightmesh_demo: --nodes"),
            (f"{one} --weightmeshd /no/daemon", "", 1, "daemon 0: cannot execute /no/daemon"),
            (f"{one} --data /no/data", "", 1, r"code 1; .*/trainer-0.log:\n.*/no/data"),
            (one, "exit", 1, "did not write .*/replica-0.json"),
            (one, f"echo x >{self.work}/replica-0.json; exit", 1, "0.json is not valid JSON"),
            (one, alone, 1, "replica 0 lost its daemon"),
            (one, no_result, 1, 'evaluation.json has no number "mean_model_accuracy"'),
            # This seed kills a trainer, and starts it again at the next strike.
            ("--nodes 3 --rounds 99999 --chaos 7", no_join, 1, r"trainer-.*\n(.*\n)*.*no, never"),
        ]:
            with self.subTest(expected):
                demo = self.start(f"{line} {self.trainer(script)}")
                self.assertRegex(self.finish(demo, code)[1], expected)

    def test_events_come_once_and_a_refusal_or_silence_is_no_answer(self):
        cluster = Cluster(options_of("--nodes 2"), self.work)
        first, second = cluster.nodes
        for node in cluster.nodes:
            cluster.start_daemon(node)
            self.addCleanup(node.daemon.kill)
        while not (events := watch.new_events(first)):
            cluster.check()
            time.sleep(0.01)
        self.assertNotIn(events[0], watch.new_events(first))
        self.assertEqual(watch.statistics([first], 60), {})  # it knows no run
        second.daemon.send(signal.SIGSTOP)
        self.assertEqual(watch.statistics([second], 0.1), {})

    def test_a_daemon_may_abort_only_by_ucx_and_with_chaos(self):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        for line, words in ("--chaos 1", UCX_SAYS), ("--chaos 1", "other words"), ("", UCX_SAYS):
            cluster = Cluster(options_of(line), self.work)
            cluster.start_daemon(cluster.nodes[0])
            daemon = cluster.nodes[0].daemon
            with daemon.log.open("a") as log:
                print(words, file=log)
            os.kill(daemon.process.pid, signal.SIGABRT)
            daemon.process.wait()
            if line and words == UCX_SAYS:
                cluster.check()
            else:
                self.assertRaisesRegex(Failure, "daemon 0 .* signal 6.*daemon-0.log", cluster.check)

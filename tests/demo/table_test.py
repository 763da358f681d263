"""Tests the live table of weightmesh_demo, from the daemons' statistics to the printed text.

The statistics are made up. A *round* is one exchange of weights, in which a replica *pulls* slices
of the model (segments) from its peers. A replica begins a new *life* when it restarts.
"""

import io
import unittest
from unittest import mock

import demos  # noqa: F401
from weightmesh_demo.screen import Screen, draw_line, draw_table, in_words
from weightmesh_demo.track import MeshTrack, ReplicaTrack
from weightmesh_demo.watch import name_nodes

TABLE = """\
[###############...............] round 140 of 280   6 s left

           newest              segments pulled                        consensus    median
replica   round     loss   ARRIVED   LATE  other redirects     MB/s   distance  round ms  state
      0     140   1.2500       140      1      2       140     0.23   1.25e-03      49.2  training
      1      50        -        50      1      2        50     0.00   7.00e+00       0.0  killed
    all           1.2500       190      2      4       190     0.23   1.25e-03"""
LINE = (
    "round 140 of 280  loss 1.2500  ARRIVED 190  LATE 2  other 4  redirects 190  0.23 MB/s  "
    "consensus distance 1.25e-03  6 s left; replica 1 killed\n"
)


def answer(rounds, state="ACTIVE", **more):
    """Returns a replica's statistics after `rounds` rounds, as weightmeshctl's JSON."""
    pulls = {"ARRIVED": rounds, "LATE": 1, "GONE": 2, "DEAD": 0}
    stats = dict.fromkeys(("round", "rounds_published", "redirects"), str(rounds))
    stats.update(state=f"REPLICA_STATE_{state}", publishes_skipped="0", consensus_distance=7)
    stats.update(pulls=[{"outcome": f"OUTCOME_{k}", "count": str(n)} for k, n in pulls.items()])
    stats.update(sources=[{"name": "replica-1", "arrived": str(rounds)}], scalars=[])
    return {"replicas": [{**stats, "bytes_received": str(10_000 * rounds), **more}]}


def half_done():
    """Returns the state that TABLE and LINE show: halfway through, with replica 1 killed."""
    mesh = MeshTrack([280, 280])
    mesh.update(0, {0: answer(1), 1: answer(1)})
    scalars = [{"name": "accuracy", "value": 0.5}, {"name": "loss", "value": 1.25}]
    times = {"count": "4", "buckets": ["0"] * 14 + ["1", "2", "1"]}
    first = answer(140, scalars=scalars, round_time_us=times, consensus_distance=0.00125)
    mesh.update(6, {0: first, 1: answer(50)})
    mesh.replicas[1].mark("killed")
    return mesh


class TableTest(unittest.TestCase):
    def test_counts_add_up_over_lives_and_the_rate_is_that_of_the_last_second(self):
        track, rates = ReplicaTrack(), []
        for now, rounds in (0, 0), (0.5, 100), (1.5, 400), (2.5, 0), (3, 2), (4, 1):
            track.update(now, answer(rounds, publishes_skipped="1"))
            rates.append(track.megabytes_per_second)
        self.assertEqual(rates[:4], [0, 2, 3, 0])
        self.assertEqual(track.pulls, {"ARRIVED": 403, "DEAD": 0, "GONE": 6, "LATE": 3})
        self.assertEqual((track.round, track.steps, track.total["replica-1"]), (1, 406, 403))

    def test_states_and_marks(self):
        track = ReplicaTrack()
        for change, expected in [  # state, is_active, is_counted, is_missing
            ({"replicas": []}, ("starting", False, False, False)),
            (answer(9), ("training", True, True, False)),
            ("joining", ("joining", False, False, True)),
            (answer(9), ("joining", True, False, True)),
            ("", ("training", True, True, False)),
            (None, ("no answer", False, False, False)),
            (answer(9, "DRAINING"), ("draining", False, False, True)),
            (answer(9, "LEFT"), ("left", False, True, False)),
        ]:
            if isinstance(change, str):
                track.mark(change)
            else:
                track.update(0, change)
            seen = track.state, track.is_active, track.is_counted, track.is_missing
            self.assertEqual(seen, expected)

    def test_progress_is_the_least_share_or_with_joins_the_newest_round(self):
        for mesh, reached in (
            (MeshTrack([90, 30]), 45),
            (MeshTrack([90, 90], replicas_join=True), 60),
        ):
            self.assertRegex(draw_table(mesh, 0)[0], r"^\[\.{30}\] round 0 of 90   starting$")
            mesh.update(0, {0: answer(60), 1: answer(15)})
            self.assertRegex(draw_line(mesh, 9), f"^round {reached} of 90 .* under way$")
            mesh.update(9, {0: answer(90), 1: answer(30)})
            self.assertRegex(draw_table(mesh, 9)[0], r"^\[#{30}\] round 90 of 90   done$")
        self.assertEqual([in_words(59.4), in_words(59.6)], ["59 s", "1 min 0 s"])

    def test_a_log_gets_a_line_now_and_then(self):
        screen = Screen(log := io.BytesIO())
        for now in 0, 1.9, 2, 2.1:
            screen.show(half_done(), 6 + now, is_last=now == 2.1)
        self.assertEqual(log.getvalue().count(b"\n"), 3)
        self.assertTrue(log.getvalue().decode().startswith(LINE), log.getvalue())

    def test_a_terminal_gets_the_table_in_place_and_cut_to_its_width(self):
        screen = Screen(terminal := mock.Mock())
        for columns, up in (200, ""), (40, "\x1b[7A"):
            with mock.patch("os.get_terminal_size", return_value=mock.Mock(columns=columns)):
                screen.show(half_done(), 6)
            lines = [f"\r\x1b[K{line[: columns - 1]}\n" for line in TABLE.split("\n")]
            terminal.write.assert_called_with((up + "".join(lines)).encode())
        screen.say("news")
        terminal.write.assert_called_with(b"\x1b[7A\r\x1b[Jnews\n")

    def test_events_name_known_daemons_by_their_numbers(self):
        known, unknown = f"node {'a' * 32}", f"node {'b' * 32} at 127.0.0.1:1"
        named = name_nodes(f"{known} at 127.0.0.1:12 doubts {unknown}, says {known}", {"a" * 32: 3})
        self.assertEqual(named, f"daemon 3 doubts {unknown}, says daemon 3")

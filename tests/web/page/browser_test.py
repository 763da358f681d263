#!/usr/bin/env python3
"""Tests the live page in a real browser: its content, its accessibility, and that it asks no outside address.

Usage: browser_test.py [TEST]...
WEIGHTMESH_PROGRAMS: the folder of the built programs. Without it no real daemon is tested.
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import sys
import unittest
import urllib.request

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

from fake_mesh import RUN, FakeMesh
from server import PageServer
from states import STATES

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "python"))

from daemons import DaemonTest
from launcher.launches import eventually

expect.set_options(timeout=20_000)  # for busy machines

SCREEN = {"width": 1360, "height": 900}
PHONE = {"width": 375, "height": 740}


def newest_round(url):
    with urllib.request.urlopen(url + "api/runs") as answer:
        return max((int(run["newest_round"]) for run in json.load(answer)["runs"]), default=0)


class PageTest(DaemonTest):
    @classmethod
    def setUpClass(cls):
        cls.playwright = sync_playwright().start()
        cls.browser = cls.playwright.chromium.launch(executable_path=shutil.which("chromium"))

    @classmethod
    def tearDownClass(cls):
        cls.browser.close()
        cls.playwright.stop()

    @contextlib.contextmanager
    def open(self, url, viewport=SCREEN, scheme="light"):
        """Opens a page. At its end looks at all that it asked for, and at the complaints of the browser."""
        page = self.browser.new_page(viewport=viewport, color_scheme=scheme)
        asked, complaints = [], []
        page.on("request", lambda request: asked.append(request.url))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("console", lambda message: complaints.append(message.text) if message.type == "error" else None)
        try:
            page.goto(url)
            yield page
        finally:
            page.close()
        self.assertEqual([address for address in asked if not address.startswith(url)], [])
        # The browser notes each answer that did not come.
        self.assertEqual([text for text in complaints if "Failed to load" not in text], [])

    def serve(self, mesh):
        server = PageServer(mesh)
        self.addCleanup(server.stop)
        return server

    def test_shows_a_small_mesh(self):
        with self.open(self.serve(FakeMesh(4)).url) as page:
            expect(page.locator("#headline")).to_have_text("4 replicas are training")
            expect(page.locator("#replica-rows tr")).to_have_count(4)
            expect(page.locator("#ring .pull")).to_have_count(4)
            expect(page.locator("#charts figure")).to_have_count(4)
            expect(page.locator("#pulls-rows")).to_contain_text("arrived")
            expect(page.locator("#daemon-rows")).to_contain_text("UCX found no RDMA path")
            expect(page.locator("#event-list li")).to_have_count(3)
            expect(page.locator("#sites")).to_be_hidden()
            expect(page.locator("#machines")).to_be_hidden()

    def test_shows_the_progress_and_the_machines_of_a_global_model(self):
        with self.open(self.serve(STATES["global"]()).url) as page:
            expect(page.locator("#figures")).to_contain_text("of 36,000Time left60 min")
            expect(page.locator("#bottleneck")).to_have_text("Limited by the link of node4/0. Evict it.")
            expect(page.locator("#loss-chart")).to_contain_text("step 1")
            rows = page.locator("#machine-rows tr")
            expect(rows.first.locator("td")).to_have_text(["training", "20.0 %", "5", "2.0 %", "25.0 %", "4.00"])
            expect(rows.last).to_contain_text("bottleneck")
            expect(page.locator("#traffic rect").last).to_have_text("node4/0 to node3/0: 0.10 Mbit/s")
            expect(page.locator("#segment")).to_be_hidden()

    def test_shows_sites_and_the_bytes_between_them(self):
        with self.open(self.serve(STATES["sites"]()).url) as page:
            expect(page.locator("#site-rows tr")).to_have_count(3)
            north = page.locator("#site-rows tr", has_text="north").locator("td")
            expect(north).to_have_text(["3", "9.00 GiB", "3.00 GiB", "6.00 GiB"])
            expect(page.locator("#sites-ignored")).to_contain_text("node5/0")

    def test_shows_a_smaller_share_and_its_reason(self):
        mesh = FakeMesh(4)
        *fast, slow = mesh.replicas()
        mesh.replicas = lambda: [*fast, {**slow, "share_period": 8, "share_reason": "<b>slow</b>"}]
        with self.open(self.serve(mesh).url) as page:
            expect(page.locator("#shares p")).to_have_text(["node3/0 takes part in 1 of 8 exchanges: <b>slow</b>."])

    def test_curves_begin_at_the_start_of_the_run(self):
        with self.open(self.serve(FakeMesh(4)).url) as page:  # its run is an hour old
            expect(page.locator("#charts").get_by_text("round 1", exact=True)).to_have_count(4)

    def test_works_while_the_earlier_curves_do_not_come(self):
        mesh = FakeMesh(4)
        mesh.curves = lambda: None
        with self.open(self.serve(mesh).url) as page:
            expect(page.locator("#charts figure")).to_have_count(4)
            expect(page.locator("#charts").get_by_text("round 1", exact=True)).to_have_count(0)
            # Without its pauses the page soon reaches the turn in which it asks again.
            page.evaluate("() => { const later = setTimeout; window.setTimeout = (call) => later(call, 0); }")
            del mesh.curves
            expect(page.locator("#charts").get_by_text("round 1", exact=True)).to_have_count(4)

    def test_shows_what_needs_attention(self):
        with self.open(self.serve(STATES["large"]()).url) as page:
            expect(page.locator("#notes")).to_contain_text("4 replicas dead: node17/0")
            expect(page.locator("#notes")).to_contain_text("1 daemon not reachable: 10.0.0.32")
            expect(page.locator("#replica-rows tr").first).to_contain_text("dead")
            expect(page.locator("#daemon-rows .warn")).to_contain_text("slow: the others reach")

    def test_a_machine_that_is_back_as_another_daemon_is_not_missed(self):
        mesh = FakeMesh(4, lost=[1, 2])
        topology = mesh.topology()
        topology["nodes"][3]["info"]["control_address"] = mesh.addresses[2]
        mesh.topology = lambda: topology
        with self.open(self.serve(mesh).url) as page:
            expect(page.locator("#notes")).to_contain_text("1 daemon not reachable: 10.0.0.2")

    def test_no_finding_of_axe_and_no_sideways_scrolling(self):
        for name, make in STATES.items():
            server = self.serve(make())
            for viewport, scheme in ((SCREEN, "light"), (PHONE, "dark")):
                with self.subTest(name, width=viewport["width"], scheme=scheme):
                    with self.open(server.url, viewport, scheme) as page:
                        expect(page.locator("#headline")).not_to_be_empty()
                        self.assert_accessible(page)
                        sideways = page.evaluate("document.scrollingElement.scrollWidth - innerWidth")
                        self.assertLessEqual(sideways, 0)

    def assert_accessible(self, page):
        found = Axe().run(page)
        self.assertEqual(found.violations_count, 0, found.generate_report())

    def test_says_when_the_daemon_no_longer_answers(self):
        server = self.serve(FakeMesh(4))
        with self.open(server.url) as page:
            expect(page.locator("#headline")).to_have_text("4 replicas are training")
            server.silent = True
            expect(page.get_by_role("alert")).to_contain_text("does not answer")
            self.assert_accessible(page)
            server.silent = False
            expect(page.get_by_role("alert")).to_be_empty()

    def test_shows_the_speed_when_answers_are_far_apart(self):
        with self.open(self.serve(FakeMesh(4)).url) as page:
            # With this clock half a minute passes between two answers, as in a tab that the browser slows down.
            page.add_init_script("let now = Date.now(); Date.now = () => (now += 30_000);")
            page.reload()
            expect(page.locator("#figures")).to_contain_text("iB/s")

    def test_replicas_come_and_go(self):
        server = self.serve(FakeMesh(4))
        with self.open(server.url) as page:
            page.get_by_role("combobox", name="Replica").select_option("node2/0")
            expect(page.locator("#ring-caption")).to_contain_text("node2/0 pulls from")
            server.mesh = FakeMesh(6)
            expect(page.locator("#headline")).to_have_text("6 replicas are training")
            expect(page.locator("#replica-rows tr.selected")).to_contain_text("node2/0")
            server.mesh = FakeMesh(2)
            expect(page.locator("#replica-rows tr")).to_have_count(2)
            expect(page.get_by_role("combobox", name="Replica")).to_have_value("")

    def test_names_are_only_text(self):
        mesh = FakeMesh(3)
        mesh.names[1] = "<img src=x onerror=alert(1)>"
        mesh.curves = lambda: {"curves": [{"run_id": RUN, "replica_id": mesh.ids[0], "name": "<img src=y>",
                                           "points": [[1, 2], [3, 4]]}]}
        with self.open(self.serve(mesh).url) as page:
            expect(page.locator("#replica-rows")).to_contain_text("<img src=x")
            expect(page.locator("#charts")).to_contain_text("<img src=y>")
            expect(page.locator("img")).to_have_count(0)

    def test_the_keyboard_reaches_all_controls(self):
        with self.open(self.serve(FakeMesh(4)).url) as page:
            expect(page.locator("#headline")).to_have_text("4 replicas are training")
            reached = []
            for _ in range(6):
                page.keyboard.press("Tab")
                reached.append(page.evaluate("document.activeElement.id || document.activeElement.ariaLabel"))
            self.assertEqual(reached, ["pause", "selected", "segment", "Replicas", "event-box", "daemon-box"])

    @unittest.skipUnless("WEIGHTMESH_PROGRAMS" in os.environ, "WEIGHTMESH_PROGRAMS names no folder")
    def test_a_real_daemon(self):
        url = self.start_letter_mesh(os.environ["WEIGHTMESH_PROGRAMS"])
        eventually(lambda: newest_round(url) > 30, lambda: "the run has no round 30")
        with self.open(url) as page:
            expect(page.locator("#charts").get_by_text(re.compile("^round [12]$"))).to_have_count(1)  # the distance
            expect(page.locator("#headline")).to_have_text("2 replicas are training")
            expect(page.locator("#ring .pull")).to_have_count(2)
            expect(page.locator("#charts")).to_contain_text("loss")
            expect(page.locator("#charts")).to_contain_text("mean of 2 replicas")
            expect(page.locator("#pulls-rows")).to_contain_text("arrived")
            expect(page.locator("#daemon-rows")).to_contain_text("not faster, because")
            self.assert_accessible(page)


if __name__ == "__main__":
    unittest.main(argv=sys.argv)

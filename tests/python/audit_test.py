"""Tests the audit hook that runs Python code only for some events."""

import subprocess
import sys
import textwrap
import unittest

import meshes  # noqa: F401
import weightmesh


def output_of(script):
    """A hook cannot be removed, so each gets a process of its own."""
    head = (
        f"import os, sys; sys.path.insert(0, os.path.dirname({weightmesh.__path__[0]!r}))\n"
        "from weightmesh._native.audit import add_audit_hook\n"
    )
    command = [sys.executable, "-B", "-c", head + textwrap.dedent(script)]
    return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)


class AuditHook(unittest.TestCase):
    def test_it_gets_only_its_events_and_outlives_its_last_reference(self):
        output = output_of("""
            add_audit_hook(lambda *event: print(event), ["own.first", "own.second"])
            id(None), sys.audit("own", 0), sys.audit("own.first.more", 0)
            sys.audit("own.second", 1, "a"), sys.audit("own.first")
        """)
        self.assertEqual(output, "('own.second', (1, 'a'))\n('own.first', ())\n")

    def test_an_exception_as_from_a_signal_handler_reaches_the_script(self):
        output = output_of("""
            add_audit_hook(lambda *event: sys.exit(7), ["os.mkdir"])
            try:
                os.mkdir(os.devnull)
            except SystemExit as ending:
                print(ending.code)
        """)
        self.assertEqual(output, "7\n")

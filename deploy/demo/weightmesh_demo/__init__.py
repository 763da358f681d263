"""The demo: daemons and trainers on one machine train a model, and a table shows them.

`demo` has the steps in their order. ../README.md is the manual. Everything runs on the main
thread, because a child process dies with the thread that has started it.
"""

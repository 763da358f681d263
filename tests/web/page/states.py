"""The states of a mesh in which the page is tested and looked at."""

from fake_mesh import FakeMesh

STATES = {
    "small": lambda: FakeMesh(4),
    "large": lambda: FakeMesh(50, per_node=4, dead={17}, lost={31}, slow={8}),
    "many-nodes": lambda: FakeMesh(200, lost={31}, slow={8}),
    "sites": lambda: FakeMesh(6, sites=["north"] * 3 + ["south"] * 2,
                              sites_ignored="the daemon of replica node5/0 is of a release without sites; upgrade it"),
    "global": lambda: FakeMesh(5, slow={4}, is_global=True),
    "waiting": lambda: FakeMesh(2, started=False),
    "no-run": lambda: FakeMesh(3, trainers=False),
}

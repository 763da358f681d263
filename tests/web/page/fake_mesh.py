"""A made-up mesh: answers as a daemon's JSON interface does, for meshes that no test could start."""

import hashlib
import math
import random
import time

OUTCOMES = ["ARRIVED", "LATE", "GONE", "SKIPPED", "BUSY", "DEAD", "CORRUPT", "REFUSED", "CANCELLED"]
SEGMENTS = 18
RUN = "letter-2026"


def identity(name):
    return hashlib.md5(name.encode()).hexdigest()


def histogram(values):
    """As the daemon's: bucket k counts the values from 2^k to 2^(k+1)."""
    buckets = [0] * 24
    for value in values:
        buckets[max(0, int(math.log2(max(1, value))))] += 1
    return {"buckets": [str(count) for count in buckets], "count": str(len(values)), "sum": str(sum(values))}


class FakeMesh:
    """`nodes` daemons with `per_node` replicas each. Daemon 0 answers. A round takes 0.2 s.

    `dead`, `lost`: numbers of daemons whose replicas died, or that cannot be reached.
    `slow`: numbers of daemons with a slow link. `started`: whether the run has.
    `sites`: their names, by daemon. `sites_ignored`: why the run ignores them. `is_global`: it has a global model.
    """

    def __init__(self, nodes, per_node=1, dead=(), lost=(), slow=(), started=True, trainers=True, sites=(),
                 sites_ignored="", is_global=False):
        self.is_global = is_global
        self.nodes, self.per_node = nodes, per_node
        self.dead, self.lost, self.slow = set(dead), set(lost), set(slow)
        self.started, self.trainers = started, trainers
        self.sites, self.sites_ignored = sites, sites_ignored
        self.began = time.time() - 3600
        self.addresses = [f"10.0.{k // 250}.{k % 250 + 1}:7473" for k in range(nodes)]
        self.names = [f"node{k // per_node}/{k % per_node}" for k in range(nodes * per_node)]
        self.ids = [identity(name) for name in self.names]

    def round(self):
        return int((time.time() - self.began) * 5) if self.started else 0

    def topology(self):
        nodes = [
            {
                "info": {"node_id": identity(address), "session": identity(address)[:16], "control_address": address,
                         "version": "0.9.0"},
                "reachable": k not in self.lost,
                "unreachable_reason": "the call took longer than 1 s" if k in self.lost else "",
                "silent_ms": "42000" if k in self.lost else str(k * 17 % 1000),
            }
            for k, address in enumerate(self.addresses)
        ]
        traffic = [{"node_id": node["info"]["node_id"], "bytes_per_second": [self.rate(j, k) for j in range(self.nodes)]}
                   for k, node in enumerate(nodes if self.is_global else [])]
        return {"self": nodes[0]["info"]["node_id"], "nodes": nodes, "replicas": self.replicas(), "traffic": traffic}

    def rate(self, source, reader):
        return 12500 if self.slow & {source, reader} else 125000

    def status(self):
        machines = [{"node_id": identity(address), "name": self.names[k * self.per_node], "live_replicas": self.per_node,
                     "training_share": 1 / self.nodes, "steps_per_second": 5, "wait_share": 0.02,
                     "owned_share": (k not in self.slow) / (self.nodes - len(self.slow)), "send_bytes_per_second": 5e5}
                    for k, address in enumerate(self.addresses)]
        slow = machines[max(self.slow, default=0)]
        bottleneck = {"kind": "BOTTLENECK_KIND_LINK", "node_id": slow["node_id"], "cure": "Evict it",
                      "finding": f"limited by the link of {slow['name']}"}
        curve = [{"step": x, "loss": 4 * x**-0.1} for x in range(1, self.round(), 100)]
        run = {"run_id": RUN, "step": str(self.round()), "run_steps": "36000", "steps_per_second": 5, "seconds": 3600,
               "seconds_left": 3600, "local_steps": 16, "loss": 1.5, "bottleneck": bottleneck, "machines": machines,
               "curve": curve}
        return {"runs": [run] if self.trainers and self.started else []}

    def replicas(self):
        rows = []
        for k, name in enumerate(self.names if self.trainers else []):
            node = k // self.per_node
            state = "DEAD" if node in self.dead else "ACTIVE" if self.started else "WAITING"
            last = 9000 if node in self.dead else self.round()
            rows.append({
                "run_id": RUN,
                "info": {"replica_id": self.ids[k], "name": name, "state": f"REPLICA_STATE_{state}",
                         "published_round": str(last), "mixed_round": str(last), "life": "1", "active_from": "0",
                         "left_at": "0", "content_at": "0", "stops_after": "0", "consensus_distance": 0},
                "node_id": identity(self.addresses[node]),
                "rank": -1 if state == "DEAD" else k,
                "reachable": node not in self.lost and node not in self.dead,
                "sites_ignored_reason": self.sites_ignored,
            })
            rows[-1]["info"].update(self.global_part(node))
            if node < len(self.sites):
                rows[-1]["info"].update(site=self.sites[node], bytes_from_own_site=str(3 << 30),
                                        bytes_from_other_sites=str(1 << 30), bytes_to_other_sites=str(2 << 30))
        return rows

    def global_part(self, node):
        owned = 0 if node in self.slow else 1200 // (self.nodes - len(self.slow))
        part = {"parameters": "1200", "owned_parameters": str(owned), "updates": "4000", "late_updates": "40",
                "repairs": "3", "local_steps": 16, "bits": 2, "is_left_out": node in self.slow}
        return {"global_part": part} if self.is_global else {}

    def counts(self, pulls):
        late = pulls // 400 if self.slow else 0
        known = {"ARRIVED": pulls - late, "LATE": late}
        return [{"outcome": f"OUTCOME_{name}", "count": str(known.get(name, 0))} for name in OUTCOMES]

    def stats(self):
        done = self.round()
        pulls = done * SEGMENTS
        rows = []
        for k in range(self.per_node if self.trainers else 0):
            noise = random.Random(done * 64 + k).uniform(-0.04, 0.04)
            loss = 0.65 + 2.6 * math.exp(-(done - 17900) / 300) + noise
            sources = [
                {"replica_id": self.ids[j], "name": name, "arrived": str(pulls // len(self.names)),
                 "failed": str(37 if j // self.per_node in self.slow else 0), "bytes": "0"}
                for j, name in enumerate(self.names) if j != k
            ]
            rows.append({
                "run_id": RUN, "replica_id": self.ids[k], "name": self.names[k], "state": "REPLICA_STATE_ACTIVE",
                "rounds_published": str(done), "publishes_skipped": "0", "rounds_collected": str(done),
                "round": str(done), "pulls": self.counts(pulls), "redirects": "12",
                "bytes_received": str(pulls * 262144), "bytes_sent": str(pulls * 262144),
                "segments_read": str(pulls), "segments_published": str(pulls),
                "pull_time_us": histogram([3000]), "round_time_us": histogram([200000]), "staleness": histogram([0]),
                "consensus_distance": 0.02 + abs(noise) / 9, "consensus_distance_is_bound": False,
                "view_agreement": 1,
                "scalars": [{"name": "loss", "value": loss}, {"name": "accuracy", "value": 1 - loss / 4},
                            {"name": "learning_rate", "value": 0.1}] if done > 0 else [],
                "sources": sources, "segments": [], "requests_late": "0", **self.global_part(0),
            })
        means = [{"run_id": RUN, "name": each["name"], "mean": each["value"], "replicas": len(self.names)}
                 for row in rows[:1] for each in row["scalars"]]
        uptime = str(int((time.time() - self.began) * 1000))
        return {"node_id": identity(self.addresses[0]), "uptime_ms": uptime, "replicas": rows, "frames_refused": "0",
                "frame_refusals": [], "answers_unasked": "0", "run_scalars": means}

    def curves(self):
        """Of what stats() reports, from round 1 on."""
        rounds = range(1, self.round(), 100)
        rows = []
        for replica in self.stats()["replicas"] if self.started else []:
            values = {scalar["name"]: scalar["value"] for scalar in replica["scalars"]}
            for name, now in {"": replica["consensus_distance"], **values}.items():
                points = [[x, now * (x / self.round()) ** (-0.1 if name == "loss" else 0.1)] for x in rounds]
                rows.append({"run_id": RUN, "replica_id": replica["replica_id"], "name": name, "points": points})
        return {"curves": rows}

    def links(self):
        rows = []
        for k in range(1, self.nodes):
            local = k % 3 == 0
            speed = 117e6 * (0.9 + k % 7 / 30) / (9 if k in self.slow else 1)
            rows.append({
                "node_id": identity(self.addresses[k]), "control_address": self.addresses[k],
                "transport": "tcp" if local else "rc_mlx5", "device": "eth0" if local else "mlx5_0:1",
                "reason": "UCX found no RDMA path from mlx5_0 to the peer" if local else "",
                "bytes_received": str(self.round() * 900000), "bytes_sent": str(self.round() * 880000),
                "pulls_landed": str(self.round() * 4), "sends_ended": str(self.round() * 4),
                "failures": "3" if k in self.lost else "0",
                "pull_time_us": histogram([20000 if k in self.slow else 2500]),
                "goodput_bytes_per_second": speed, "frames_refused": "0", "requests_refused": "0", "cuts": "0",
            })
        return {"links": rows}

    def runs(self):
        if not self.trainers:
            return {"runs": []}
        config = {"seed": "1", "schedule": "SCHEDULE_HASH_CYCLE", "mode": "MODE_LOCKSTEP", "wire": "WIRE_FORMAT_FP32",
                  "alpha": 0.5, "round_deadline_ms": "1000", "staleness_rounds_max": 0,
                  "replicas_min": len(self.names) + (0 if self.started else 2), "replicas_max": 0}
        founding = {"config": config, "schema_digest": "", "weights_digest": "", "start_round": "0",
                    "parameters": "19000", "segments": SEGMENTS}
        return {"runs": [{"run_id": RUN, "founding": founding, "started": self.started, "has_global_model": self.is_global,
                          "newest_round": str(self.round()), "replicas": len(self.names),
                          "local_replicas": self.per_node, "live_replicas": len(self.names)}]}

    def config(self):
        return {"config": {"listen_address": self.addresses[0], "attach_socket": "/run/weightmesh/attach.sock"},
                "version": "0.9.0", "transport_settings": {}, "derived_times": [], "detection_ms": 3000}

    def schedule(self, segment):
        """None before the start."""
        if not self.started:
            return None
        order = [k for k in range(len(self.names)) if k // self.per_node not in self.dead]
        random.Random(self.round() * 1000 + segment).shuffle(order)
        pairs = zip(order, order[1:] + order[:1])
        return {"run_id": RUN, "round": str(self.round()), "segment": segment, "schedule": "SCHEDULE_HASH_CYCLE",
                "assignments": [{"reader": self.ids[a], "reader_name": self.names[a], "source": self.ids[b],
                                 "source_name": self.names[b]} for a, b in pairs]}

    def events(self, after):
        texts = [(False, f"node {identity(a)} at {a} is in the mesh, of {k + 2} daemons now")
                 for k, a in enumerate(self.addresses[1:])]
        texts += [(True, f"node {identity(self.addresses[k])} at {self.addresses[k]} is dead: it did not answer "
                         f"this daemon") for k in sorted(self.dead | self.lost)]
        rows = [{"sequence": str(k + 1), "time_ms": str(int((self.began + k) * 1000)), "warning": warning, "text": text}
                for k, (warning, text) in enumerate(texts)]
        return {"events": rows[after:], "events_lost": "0", "last_sequence": str(len(rows))}

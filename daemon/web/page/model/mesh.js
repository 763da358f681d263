// Joins the daemon's answers: the nodes, and the replicas of one run.
import {compareNames, enumWord} from './names.js';

// The run that is wanted, or else the one that most likely matters: with live replicas, and most of
// them here.
export function chooseRun(runs, wanted) {
  const weight = (run) =>
      (run.live_replicas > 0 ? 1e6 : 0) + 1e3 * run.local_replicas + run.replicas;
  return (
      runs.find((run) => run.run_id === wanted) ??
      [...runs].sort((a, b) => weight(b) - weight(a) || compareNames(a.run_id, b.run_id))[0] ??
      null);
}

// All daemons by node_id, each with its link unless it is the one that answers.
export function readNodes({topology, links}) {
  const linkOf = new Map(links.links.map((link) => [link.node_id, link]));
  const nodes = topology.nodes.map((node) => ({
                                     id: node.info.node_id,
                                     address: node.info.control_address,
                                     host: node.host_name ?? '',
                                     version: node.info.version,
                                     isSelf: node.info.node_id === topology.self,
                                     reachable: node.reachable,
                                     reason: node.unreachable_reason,
                                     silentMs: Number(node.silent_ms),
                                     link: linkOf.get(node.info.node_id) ?? null,
                                   }));
  return new Map(
      nodes.sort((a, b) => compareNames(a.address, b.address)).map((node) => [node.id, node]));
}

// The sources of each replica, by replica_id.
function readSources(schedule, runId) {
  const sources = new Map();
  if (schedule === null || schedule.run_id !== runId) return sources;
  for (const {reader, source} of schedule.assignments) {
    if (reader === source) continue;  // it is alone, or sits out
    sources.set(reader, [...sources.get(reader) ?? [], source]);
  }
  return sources;
}

// What this daemon's replicas have pulled from each replica, by its replica_id.
function readGiven(stats, runId) {
  const given = new Map();
  for (const replica of stats.replicas) {
    if (replica.run_id !== runId) continue;
    for (const {replica_id: id, arrived, failed} of replica.sources) {
      const sum = given.get(id) ?? {arrived: 0, failed: 0};
      given.set(id, {arrived: sum.arrived + Number(arrived), failed: sum.failed + Number(failed)});
    }
  }
  return given;
}

function readSite(info, rank, ignoredReason) {
  const bytes = [info.bytes_from_own_site, info.bytes_from_other_sites, info.bytes_to_other_sites];
  return {
    name: info.site ?? '',
    inView: rank >= 0,
    bytes: bytes.map((count) => Number(count ?? 0)),
    ignoredReason: ignoredReason ?? '',
  };
}

// The replicas of a run in the order of their names. `sources`: the ids from which it pulls.
export function readReplicas({topology, stats, schedule}, runId, nodes) {
  const sources = readSources(schedule, runId);
  const given = readGiven(stats, runId);
  return topology.replicas.filter((replica) => replica.run_id === runId)
      .map(({info, node_id: nodeId, rank, reachable, sites_ignored_reason: reason, ...row}) => ({
             id: info.replica_id,
             name: info.name,
             node: nodes.get(nodeId) ?? null,
             site: readSite(info, rank, reason),
             share: {period: row.share_period || 1, reason: row.share_reason ?? ''},
             part: info.global_part ?? null,
             state: enumWord(info.state, 'REPLICA_STATE_'),
             round: Number(info.published_round),
             step: Number(info.step ?? 0),
             activeFrom: Number(info.active_from),
             leftAt: Number(info.left_at),
             reachable,
             isLocal: nodeId === topology.self,
             sources: sources.get(info.replica_id) ?? [],
             given: given.get(info.replica_id) ?? null,
           }))
      .sort((a, b) => compareNames(a.name, b.name) || compareNames(a.id, b.id));
}

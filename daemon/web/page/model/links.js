// Finds out which links are slow, and why.
import {formatBytes} from './units.js';

// A link is slow if it is this much slower than the median of the links with the same path.
const SLOW_FACTOR = 3;
// With fewer links, or fewer pulls, there is nothing to compare.
const COMPARED_LINKS_MIN = 3;
const COMPARED_PULLS_MIN = 100;

// "tcp over eth0, not encrypted", "stream (direct), encrypted", or "" if there is none now.
function pathOf(link) {
  if (link === null || link.transport === '') return '';
  const device = link.transport === 'stream' ? ` (${link.device})` : ` over ${link.device}`;
  const path = link.transport + (link.device === '' ? '' : device);
  if (link.transport === 'local copy') return path;
  return `${path}, ${link.encrypted ? '' : 'not '}encrypted`;
}

function middle(values) {
  const sorted = [...values].sort((a, b) => a - b);
  return sorted[Math.floor(sorted.length / 2)];
}

// Groups nodes by the path of their link and the reason for it: [{path, reason, nodes, usual}].
// `usual`: the median speed in bytes a second, or null if there is nothing to compare. The largest
// group comes first.
export function groupByPath(nodes) {
  const groups = new Map();
  for (const node of nodes) {
    const path = pathOf(node.link);
    const reason = node.link?.reason ?? '';
    const key = JSON.stringify([path, reason]);
    if (!groups.has(key)) groups.set(key, {key, path, reason, nodes: []});
    groups.get(key).nodes.push(node);
  }
  return [...groups.values()]
      .sort((a, b) => b.nodes.length - a.nodes.length)
      .map((group) => ({...group, usual: usualSpeed(group.nodes)}));
}

const isMeasured = ({link}) => link !== null && Number(link.pulls_landed) >= COMPARED_PULLS_MIN;

function usualSpeed(nodes) {
  const measured = nodes.filter(isMeasured);
  if (measured.length < COMPARED_LINKS_MIN) return null;
  return middle(measured.map(({link}) => link.goodput_bytes_per_second));
}

// "slow: the others reach 110 MiB/s", or "".
export function slowness(node, usual) {
  if (usual === null || !isMeasured(node)) return '';
  if (node.link.goodput_bytes_per_second * SLOW_FACTOR > usual) return '';
  return `slow: the others reach ${formatBytes(usual)}/s`;
}

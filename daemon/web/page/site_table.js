// The table of sites on the daemon's live page. A *site* is a group of machines that share an
// uplink, and gossip tries to keep its traffic within the sites. The table has one row for each,
// with its number of replicas and their traffic. It is hidden if no replica names a site.
import {element, find, setText} from './elements.js';
import {compareNames} from './model/names.js';
import {formatBytes, formatCount} from './model/units.js';
import {showRows} from './rows.js';

// Sums the replicas by site. All that name none share the site ''. `inView`: the replica takes part
// in the rounds now. `bytes` has those received from the own site, received from other sites, and
// sent to other sites.
function sitesOf(replicas) {
  const sites = new Map();
  for (const {name, inView, bytes} of replicas.map((replica) => replica.site)) {
    const sum = sites.get(name) ?? {name, replicas: 0, bytes: [0, 0, 0]};
    sum.replicas += inView ? 1 : 0;
    sum.bytes = sum.bytes.map((count, k) => count + bytes[k]);
    sites.set(name, sum);
  }
  return [...sites.values()].sort((a, b) => compareNames(a.name, b.name));
}

function makeRow() {
  // The CSS classes of the cells after the name: the replicas, and the three byte counts.
  const cells = ['number', 'number wide', 'number', 'number'];
  return element(
      'tr', {}, element('th', {scope: 'row'}),
      ...cells.map((kind) => element('td', {class: kind})));
}

// Called after each refresh of the page's data.
export function showSiteTable({replicas}) {
  const sites = sitesOf(replicas);
  find('sites').hidden = sites.every((site) => site.name === '');
  // If the schedule cannot take sites into account, the daemon says why. That holds for the whole
  // run.
  const reason = replicas[0]?.site.ignoredReason ?? '';
  find('sites-ignored').hidden = reason === '';
  setText(find('sites-ignored'), `The run ignores its sites: ${reason}.`);
  showRows(find('site-rows'), sites, {
    keyOf: (site) => site.name,
    make: makeRow,
    update: (row, site) => {
      const [name, count, ...numbers] = row.children;
      setText(name, site.name || '(no name)');
      setText(count, formatCount(site.replicas));
      site.bytes.forEach((bytes, k) => setText(numbers[k], bytes > 0 ? formatBytes(bytes) : '–'));
    },
  });
}

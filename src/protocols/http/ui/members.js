// The cluster status as this node sees it: a short summary, and a banner during an outage.

import { between, byId, fill, fillOrHide, link, make } from './show.js';
import { counted, number, span } from './words.js';

const addressOf = (member, text) => link(`${location.protocol}//${member.api_address}/`, '', text);

/** Shows the members, or hides them for `null`. */
export function showMembers(cluster) {
  const { members = [], silent, leader_id: leader, ready } = cluster ?? {};
  byId('cluster').hidden = !cluster;
  const summary = byId('cluster').querySelector('summary');
  fill(summary, cluster && [ready && silent && `${members.length - silent.length} of `, counted(members.length, 'node')]);
  summary.classList.toggle('bad', Boolean(silent?.length));
  fill(byId('members'), members.map((member) => {
    const role = member.id === leader ? 'leader' : member.voter ? 'follower' : 'learner, does not vote';
    const lag = member.id === leader ? 0 : member.lag_entries;
    return make('tr', '',
      make('td', '', `${member.id}`, member.id === cluster.node_id && ' (this one)'),
      make('td', '', role, silent?.includes(member.id) && make('b', 'bad', ', does not answer')),
      make('td', '', addressOf(member, member.api_address)),
      make('td', 'number', lag === null ? 'unknown here' : number(lag)));
  }));
  fillOrHide(byId('lag'), leader && leader !== cluster.node_id && `Only the leader, node ${leader}, knows how far each member is behind.`);
}

/** Shows a banner while this node is unreachable or has no quorum. */
export function showOutage(cluster, isUnreachable) {
  const others = cluster?.members.filter((member) => member.id !== cluster.node_id) ?? [];
  const links = others.length > 0 && between(', ', others.map((member) => addressOf(member, `node ${member.id}`)));
  const banner = (title, ...text) => make('div', '', make('p', 'headline', make('b', '', title)), make('p', '', text));
  if (isUnreachable) {
    fillOrHide(byId('outage'), banner('This node does not answer', 'The page shows what it knew last, and tries again.', links && [' Try ', links, '.']));
    return;
  }
  // Show whole minutes only, because a screen reader announces every change of the banner.
  const since = cluster?.quorum_age_ms >= 60_000 && ` for ${span(cluster.quorum_age_ms)}`;
  fillOrHide(byId('outage'), cluster && !cluster.ready && banner(
    'No majority: nothing is granted',
    `Node ${cluster.node_id} has not heard from a leader with a majority`, since, ', so what you see may be old.',
    links && [' If only this node is cut off, the others go on: ', links, '.'],
  ));
}

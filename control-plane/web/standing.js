// The displayed status of edges and map markers. This module does not use the DOM, so it can be tested without a
// browser.

/** Overrides the state `ready` with the edge's worst problem: an edge may report ready while others cannot reach it. */
export function judged(node, problems) {
  const kinds = node.state === 'ready' ? problems.filter((one) => one.place === node.id).map((one) => one.kind) : [];
  return kinds.length ? { ...node, state: kinds.includes('bad') ? 'bad' : 'warn' } : node;
}

/** Accessible text for each marker style, most severe first. */
export const KINDS = { down: 'down', bad: 'failing', off: 'no receipt', warn: 'needs attention', wait: 'waiting', good: '', origin: '' };
/** Returns the worst style in a marker group. If the group has edges, only they count, because it has their name. */
export function kindOf(members) {
  const edges = members.filter((one) => one.isEdge), named = edges.length ? edges : members;
  return Object.keys(KINDS).find((kind) => named.some((one) => (one.kind ?? 'good') === kind)) ?? 'good';
}

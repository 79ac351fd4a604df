// Adds roles, certificates and round-trip times to the member list.

import { rows } from './live.js';

/** @typedef {import('../types.d.ts').Member} Member */
/** @typedef {import('../types.d.ts').Certificate} Certificate */

/**
 * @typedef {object} Details
 * @property {string[]} duties the member's functions in the mesh: `leader` or `voter` of a group, and `relay`
 * @property {Certificate} [granted] the member's certificate
 * @property {number} [rtt_us] the round-trip time, if the member is connected
 */

/** @typedef {Member & Details} DetailedMember */

/**
 * Calls `onChange` with all members by id whenever they or their details change. Unchanged members keep their
 * object identity, so that tables do not render them again.
 * @param {(members: Map<string, DetailedMember>) => void} onChange
 * @param {AbortSignal} signal
 */
export function followMembers(onChange, signal) {
  /** @type {Map<string, Member> | undefined} */
  let members;
  /** @type {Map<string, Certificate>} */
  let certificates = new Map();
  /** @type {Map<string, string>} */
  let votes = new Map();
  /** @type {Map<string, import('../types.d.ts').Peer>} */
  let peers = new Map();
  /** @type {WeakMap<Member, DetailedMember>} */
  const cache = new WeakMap();
  const withDetails = (/** @type {Member} */ member) => {
    const granted = certificates.get(member.id);
    const duties = [votes.get(member.id) ?? [], member.is_relay && member.reachability === 'public' ? 'relay' : []].flat();
    const rtt_us = peers.get(member.id)?.rtt_us;
    const cached = cache.get(member);
    if (cached && cached.granted === granted && cached.rtt_us === rtt_us && String(cached.duties) === String(duties)) return cached;
    const row = { ...member, duties, granted, rtt_us };
    cache.set(member, row);
    return row;
  };
  const notify = () => members && onChange(new Map([...members].map(([id, member]) => [id, withDetails(member)])));
  rows('members', (all) => {
    members = all;
    notify();
  }, signal);
  rows('certificates', (all) => {
    certificates = all;
    notify();
  }, signal);
  rows('peers', (all) => {
    peers = all;
    notify();
  }, signal);
  rows('groups', (all) => {
    const before = votes;
    votes = votesOf([...all.values()]);
    // The view also changes with every log entry.
    if (String([...votes]) !== String([...before])) notify();
  }, signal);
}

/** Returns each voter's highest role in any realm. @param {import('../types.d.ts').Group[]} groups */
function votesOf(groups) {
  const votes = new Map(groups.flatMap(({ voters }) => voters).map((id) => [id, 'voter']));
  for (const { leader } of groups) if (leader) votes.set(leader, 'leader');
  return votes;
}

// Tests of the control room's geometry, time and traffic calculations. `logic.test.mjs` runs them.

import assert from 'node:assert/strict';
import { test } from 'node:test';

export default async function measuring(room) {
  const { bearing, gathered, greatCircle, skyOver } = await room('globe');
  const { begun, beginOf, bitrate, headlines, periods, rates } = await room('figures');
  const { fit, isAddress } = await room('matching');
  const { judged, kindOf } = await room('standing');
  const MINUTE = 60_000, HOUR = 60 * MINUTE;
  const NOW = Date.UTC(2026, 11, 18, 12, 0, 20);

  test('daylight, bearings and great circles are computed correctly', () => {
    for (const [longitude, latitude, hour, sky] of [[8.7, 50.1, 11, 'day'], [8.7, 50.1, 23, 'night'], [151.2, -33.9, 11, 'night'], [151.2, -33.9, 2, 'day'], [0, 80, 12, 'night'], [0, 51.5, 8, 'dusk']]) {
      assert.equal(skyOver(longitude, latitude, Date.UTC(2026, 11, 18, hour)), sky, `${longitude} ${latitude} ${hour}`);
    }
    const [equator, pole] = [{ longitude: 0, latitude: 0 }, { longitude: 0, latitude: 90 }];
    assert.ok(Math.abs(bearing(equator, pole)) < 1e-9);
    assert.ok(Math.abs(bearing(equator, { longitude: 90, latitude: 0 }) - Math.PI / 2) < 1e-9);
    const way = greatCircle([170, 10], [-170, 10]);
    assert.ok(way.length === 65 && way.every(([longitude]) => Math.abs(longitude) > 169));
  });

  test('edges in one city share a marker, named after the busiest', () => {
    const edges = Array.from({ length: 200 }, (_, i) => ({ id: `e${i}`, at: [(i % 5) * 50, 0], size: i / 200 }));
    const groups = gathered(edges, (at) => at);
    assert.deepEqual(groups.map(({ members }) => [members[0].id, members.length]), [['e199', 40], ['e198', 40], ['e197', 40], ['e196', 40], ['e195', 40]]);
  });

  test('an unreachable edge is not shown as ready', () => {
    const problems = [{ place: 'fra-1', kind: 'warn' }, { place: 'fra-1', kind: 'bad' }, { place: 'vir-1', kind: 'warn' }, { kind: 'bad' }];
    for (const [id, state, expected] of [['fra-1', 'ready', 'bad'], ['vir-1', 'ready', 'warn'], ['sin-1', 'ready', 'ready'], ['fra-1', 'drained', 'drained'], ['fra-1', 'gone', 'gone']]) {
      assert.equal(judged({ id, state }, problems).state, expected, `${id} ${state}`);
    }
  });

  test('a marker group with edges shows their state, even if an origin in it fails', () => {
    const [edge, behind, origin, failing] = [{ isEdge: true, kind: 'good' }, { isEdge: true, kind: 'warn' }, { kind: 'origin' }, { kind: 'bad' }];
    for (const [members, expected] of [[[edge, failing], 'good'], [[edge, { isEdge: true, kind: 'bad' }, { isEdge: true, kind: 'down' }], 'down'], [[failing, edge, behind], 'warn'], [[origin, failing], 'bad'], [[origin], 'origin'], [[{}], 'good']]) {
      assert.equal(kindOf(members), expected);
    }
  });

  test('periods without traffic are zeros, and unrecorded periods are omitted', () => {
    const last = NOW - 20_000 - MINUTE;
    const minutes = [{ at: last, requests: 60, hits: 30, bytes: 7500, memory: 7500, origin_bytes: 0, statuses: [0, 54, 0, 0, 6], p50: 2 }];
    const hour = periods('hour', { minutes }, NOW);
    assert.equal(hour.length, 60);
    assert.equal(hour[0].at, beginOf('hour', NOW));
    assert.deepEqual(rates(hour).at(-1), { at: last, memory: 1000, disk: 0, peer: 0, shield: 0, origin: 0 });
    assert.deepEqual(headlines(hour).slice(-2), [{ requests: 0, saved: 0, hit: null, p50: null, errors: null }, { requests: 1, saved: 125, hit: 0.5, p50: 2, errors: 0.1 }]);
    // Usage reports for the last minute may not have arrived yet.
    assert.equal(periods('hour', {}, NOW - 10_000).length, 59);
    assert.deepEqual(periods('day', { since: NOW - 2.5 * HOUR }, NOW).map((row) => Math.round(row.seconds)), [1780, 3600, 3600]);
    assert.equal(periods('month', { days: [] }, NOW).length, 31);
    assert.deepEqual(begun(rates(hour)).map((row) => row.at), [last]);
    assert.deepEqual(begun(rates(hour.slice(0, 9))), []);
  });

  test('a bit rate is formatted with the largest unit that fits', () => {
    for (const [bits, words] of [[0, '0 bit/s'], [1400, '1.4 kbit/s'], [148_000, '148 kbit/s'], [999_600, '1.0 Mbit/s'], [174e6, '174 Mbit/s'], [4.31e9, '4.31 Gbit/s']]) {
      assert.equal(bitrate(bits), words);
    }
  });

  test('search ranks name matches first and recognizes URLs', () => {
    const items = [{ name: 'workshop' }, { name: 'shop-eu' }, { name: 'media', also: 'shop.test' }, { name: 'shop' }, { name: 'docs' }];
    const found = items.map((item) => [fit(item, 'shop'), item.name]).filter(([how]) => how > 0).sort(([a], [b]) => b - a);
    assert.deepEqual(found.map(([, name]) => name), ['shop', 'shop-eu', 'media', 'workshop']);
    for (const [typed, expected] of [['shop.test', true], ['https://a/b?c', true], ['/img/*', true], ['localhost:8080/x', true], ['shop', false], ['fra-1', false], ['a b', false], ['<b>', false]]) {
      assert.equal(isAddress(typed), expected, typed);
    }
  });
}

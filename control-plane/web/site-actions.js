// Actions on a site that take effect immediately: maintenance, development mode, and purging everything.

import { me } from './api.js';
import * as api from './api-sites.js';
import { attempt, field, input, toggle, twice } from './forms.js';
import { on } from './live.js';
import { headline } from './receipts.js';
import { list } from './settings.js';
import { calmly, clock, h, press, toast } from './ui.js';

/** Returns the card with the actions. `switches` is their current state, and `changed(switches)` receives each new one. */
export function siteActions(name, switches, changed, until) {
  let timer = 0, changes = 0;

  const except = input('except', '203.0.113.7, 10.0.0.0/8');
  const maintain = (isOn) => change(isOn ? 'Could not start maintenance.' : 'Could not end maintenance.', () => api.maintenance(name, isOn && list(except.value)));
  const maintenance = toggle('Maintenance', 'Visitors get a 503 page.', false, maintain);
  const apply = press('quiet', 'Apply', () => maintain(true));
  const exceptions = h('details', h('summary', 'Exceptions'), field('Addresses that are still served', except), h('p', { class: 'row' }, apply));
  const ends = h('span');
  const develop = toggle('Development mode', ends, false, (isOn) => change('Could not change development mode.', () => api.develop(name, isOn)));
  maintenance.box.disabled = develop.box.disabled = exceptions.hidden = !api.isAdmin();

  function draw() {
    const left = (switches.develop_until_ms ?? 0) - Date.now();
    maintenance.box.checked = Boolean(switches.maintenance);
    develop.box.checked = left > 0;
    apply.hidden = !switches.maintenance;
    if (switches.maintenance && document.activeElement !== except) except.value = switches.maintenance.except.join(', ');
    ends.textContent = left > 0 ? `Bypasses the cache until ${clock(switches.develop_until_ms, false)} UTC, then purges.` : 'Bypasses the cache for three hours, then purges.';
    changed(switches);
    clearTimeout(timer);
    if (left > 0) timer = setTimeout(draw, left);
  }
  /** Sends a request. Only the response to the latest one is shown, so that a slow one cannot flip a switch back. */
  async function change(failed, send) {
    const mine = changes += 1;
    const now = await attempt(failed, send);
    if (mine !== changes) return;
    switches = now ?? switches;
    draw();
  }
  const reload = calmly(() => change('', () => api.perhaps(api.switches(name), null)));
  until(on('change', ({ kind, subject }) => { if (kind === 'switch' && subject === name) reload(); }));
  until(on('back', reload));
  until(() => clearTimeout(timer));
  draw();

  const purge = twice('Purge everything', 'Empty the cache of this site?', () => attempt('Purge failed.', async () => {
    const status = await api.startPurge({ site: name, all: true });
    toast(h('b', `${headline(status)}. `), h('a', { href: `#/purge?site=${encodeURIComponent(name)}` }, 'Show the receipts'));
  }));
  const mayPurge = api.isAdmin() || (me.role === 'purge' && me.sites.includes(name));
  return h('section', { class: 'card actions' }, h('header', { class: 'apart' }, h('h2', 'Quick actions'), h('small', 'No need to save')),
    maintenance.element, exceptions, develop.element, mayPurge && h('p', { class: 'row' }, purge));
}

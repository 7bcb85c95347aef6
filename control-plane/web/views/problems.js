// Problems: the doctor's findings for the whole cluster, and how to fix them.

import * as api from '../api.js';
import { on } from '../live.js';
import { band, browse, capital, clock, coded, h, plural, press, put, redraw, say, span, state, word } from '../ui.js';

const GROUPS = { bad: 'Affects visitors now or soon', warn: 'Not urgent, or intentional' };

export default async function problems({ until }) {
  let report = { at: 0, looked_at: [], problems: await api.problems() };
  const title = h('span'), lead = h('span'), body = h('div'), looked = h('div');
  const list = browse({
    label: 'Find a problem', text: (one) => `${one.what} ${one.then} ${one.place ?? ''}`, size: 100,
    draw: (members) => redraw(body, () => put(body, members.length
      ? Object.entries(GROUPS).map(([kind, name]) => ((some) => some.length > 0 && h('section', { class: 'findings' }, h('h2', name), h('ol', some.map(finding))))(members.filter((one) => one.kind === kind)))
      : report.problems.length ? h('p', { class: 'none' }, 'No problem matches the search.') : h('div', { class: 'none' }, h('h2', 'All checks passed'), h('p', 'Problems appear here, on the overview and in the title of this tab.')))),
  });

  function draw() {
    const { length } = report.problems;
    title.textContent = `${word(length)} ${length === 1 ? 'problem' : 'problems'}`;
    lead.textContent = report.at ? `The whole cluster was checked at ${clock(report.at)} UTC.` : 'Checking the whole cluster…';
    list.box.hidden = length < 8;
    list.set(report.problems);
    put(looked, report.looked_at.length > 0 && [h('h2', 'Checks'), h('ul', { class: 'looked' }, report.looked_at.map((one) => h('li', capital(one))))]);
  }
  async function look() {
    const held = document.activeElement === again;
    again.disabled = true;
    try {
      report = await api.doctor();
      draw();
      if (held) say(`Checked again: ${plural(report.problems.length, 'problem')}`);
    } catch (error) {
      lead.textContent = `Check failed: ${error.message}`;
      say(lead.textContent);
    }
    again.disabled = false;
    if (held) again.focus();
  }
  const again = press('ghost', 'Check again', look);
  until(on('problems', (found) => {
    report = { ...report, problems: found };
    draw();
  }));
  until(on('back', look));
  look();
  draw();
  return [
    band(title, lead, h('p', { class: 'row' }, again)),
    h('div', { class: 'wrap lifted' }, h('div', { class: 'card' }, list.box, body, list.pages)),
    h('section', { class: 'wrap' }, looked, h('p', { class: 'soft' }, 'In a terminal: ', h('code', 'control-plane doctor'), '. Its exit code is 1 if a problem affects visitors now or soon.')),
  ];
}

const finding = (one) => h('li', { class: 'finding' },
  h('h3', state(one.kind, h('span', coded(one.what)))), one.since > 0 && h('time', `for ${span((Date.now() - one.since) / 1000)}`), h('p', coded(one.then)),
  one.href && one.href !== '#/problems' && h('a', { href: one.href }, `Open ${placeOf(one.href)}`));
/** Returns the last path segment of a link: the name of a site, an edge or a page. */
const placeOf = (href) => decodeURIComponent(href.split('?')[0].split('/').at(-1)).replace(/^dns$/, 'DNS');

// The tunnels: their state and their sites, and new, replaced or deleted tokens.

import * as api from '../api-sites.js';
import { attempt, field, form, input, twice } from '../forms.js';
import { connectCommand, connection, createTunnel, deleteTunnel, poll, replaceButton, targetsOf, tunnels } from '../tunnel.js';
import { band, day, h, press, put, say, sitePage, table, td } from '../ui.js';

/** The number of a tunnel's sites whose origins are put into its command. */
const SITES_MAX = 32;

export default async function tunnelsView({ until }) {
  const shown = h('section', { class: 'wrap', hidden: true });
  const rows = h('div', { class: 'card flush' });
  let drawn = null;

  /** Shows the command for a new token until the user dismisses it. */
  async function reveal(name, token) {
    const sites = (await api.perhaps(draw(), [])).find((one) => one.name === name)?.sites ?? [];
    const found = await api.perhaps(Promise.all(sites.slice(0, SITES_MAX).map((site) => api.site(site))), []);
    const urls = [...new Set(found.flatMap(({ rules }) => targetsOf(rules, name)))];
    const title = h('h2', { tabindex: '-1' }, `Token for ${name}`);
    const done = press('quiet', 'Done', () => { put(shown); shown.hidden = true; });
    put(shown, h('div', { class: 'card advice-card' }, title, connectCommand(token, urls.length ? urls : ['http://localhost:3000']), h('p', { class: 'row' }, done)));
    shown.hidden = false;
    title.focus();
  }

  const remove = ({ name, sites }) => twice('Delete', sites.length ? 'Take its sites offline?' : `Delete ${name}?`, () => attempt('Could not delete the tunnel.', async () => {
    await deleteTunnel(name);
    await draw();
    say(`${name} is deleted.`);
  }));
  const siteLink = (site, index) => [index > 0 && ', ', h('a', { href: `${sitePage(site)}?tab=setup` }, site)];
  const row = (one) => h('tr',
    h('th', { scope: 'row' }, h('b', one.name)),
    td('State', 'top', connection(one)),
    td('Sites', 'then', one.sites.length ? one.sites.map(siteLink) : 'None'),
    td('Created', 'less', day(one.created_at), h('small', `by ${one.created_by}`)),
    h('td', { class: 'does' }, api.isAdmin() && h('p', { class: 'row' }, replaceButton(one.name, (token) => reveal(one.name, token)), remove(one))));

  async function draw() {
    const all = await tunnels();
    const text = JSON.stringify(all.map((one) => ({ ...one, edges: one.edges.length })));
    if (text === drawn) return all;
    drawn = text;
    rows.className = all.length ? 'card flush' : 'card';
    put(rows, all.length ? table('cards roomy', ['Tunnel', 'State', 'Sites', 'Created', h('span', { class: 'unseen' }, 'Actions')], all.map(row))
      : h('p', 'There is no tunnel yet. ', h('a', { href: '#/sites/new' }, 'A new site'), ' without a public address creates one.'));
    return all;
  }
  await draw();
  poll(rows, () => api.perhaps(draw()), until);

  const name = input('name', 'home');
  const create = api.isAdmin() && form('card', 'Create the tunnel', async () => {
    const id = name.value.trim();
    await reveal(id, await createTunnel(id));
    name.value = '';
  }, h('h2', 'New tunnel'), h('div', { class: 'fields' }, field('Name', name, 'One tunnel serves any number of sites in the same network.')));

  return [
    band('Tunnels', 'A tunnel leads to origins without a public address. A connector beside them dials out to the edges.'),
    h('div', { class: 'wrap lifted' }, rows),
    shown,
    create && h('section', { class: 'wrap' }, create),
  ];
}

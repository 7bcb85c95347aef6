// The new site page. It asks for a host, an origin and the kind of site, then leads to the site's DNS records and certificate.

import { Refused } from '../api.js';
import * as api from '../api-sites.js';
import { field, form, input, select } from '../forms.js';
import { previewed } from '../preview.js';
import { HTTPS, PRESETS, edited, nameFor } from '../settings.js';
import { written } from '../toml.js';
import { tunnels, wanted } from '../tunnel.js';
import { asSentence, band, coded, h, icon, sitePage, toast } from '../ui.js';

export default async function newSite() {
  const hosts = input('hosts', 'www.example.com', { autofocus: true }), origins = input('origins', 'http://203.0.113.5');
  const name = input('name', 'example.com'), tls = select('tls', HTTPS);
  hosts.addEventListener('input', () => { name.placeholder = nameFor(hosts.value) || 'example.com'; });
  const isPrivate = h('input', { type: 'checkbox', name: 'tunnel' });
  const existing = await api.perhaps(tunnels(), []);
  const choices = Object.fromEntries([...existing.map((one) => [one.name, one.name]), ['', 'A new tunnel']]);
  const tunnel = select('existing_tunnel', choices, existing.find((one) => one.edges.length)?.name ?? '');
  const tunnelField = h('div', { class: 'fields', hidden: true }, field('Tunnel', tunnel, 'Applications in the same network can share one.'));
  isPrivate.addEventListener('change', () => {
    origins.placeholder = isPrivate.checked ? 'http://localhost:3000' : 'http://203.0.113.5';
    tunnelField.hidden = !isPrivate.checked || !existing.length;
  });
  const [other, ...kinds] = Object.entries(PRESETS);
  const presets = h('fieldset', { class: 'presets' }, h('legend', 'What kind of site is it?'), h('div', [...kinds, other].map(([value, [title, about]]) =>
    h('label', h('input', { type: 'radio', name: 'preset', value }), h('b', title), ' ', h('small', about)))));

  const create = form('card new-site', 'Create the site', async () => {
    for (const [control, message] of [[hosts, 'Enter a host, such as www.example.com.'], [origins, `Enter an origin, such as ${origins.placeholder}.`]]) {
      if (!control.value.trim()) throw new Refused(message, { status: 422, field: control.name });
    }
    if (!presets.querySelector(':checked')) throw new Refused('Choose the kind of site. It decides which pages are cached.', { status: 422 });
    const id = name.value.trim() || nameFor(hosts.value) || 'site';
    const site = edited({ name: id }, { hosts: hosts.value, origins: origins.value, preset: create.elements.preset.value, tls: tls.value });
    if (isPrivate.checked) site.origins = site.origins.map((url) => ({ url, tunnel: tunnel.value || id }));
    const answer = await previewed('Create', (mode) => api.save(id, written(site), 0, mode)).catch((error) => {
      throw error.status === 412 ? new Refused(`A site named ${id} already exists. Enter another name.`, { status: 412, field: 'name' }) : error;
    });
    if (!answer) return;
    if (isPrivate.checked && !tunnel.value) wanted.add(id);
    const warnings = (answer.warnings ?? []).filter((warning) => !warning.includes('tunnels create'));
    toast(h('b', `Site ${id} created. `), warnings.map((warning) => h('p', coded(asSentence(warning)))));
    location.hash = `${sitePage(id)}?tab=setup`;
  },
  h('div', { class: 'fields' }, field('Host', hosts, 'The domain name that visitors use. Separate several with commas.'),
    field('Origin', origins, 'Your server, by an address or a name other than the host.')),
  h('label', { class: 'check' }, isPrivate, h('span', 'No public address', h('small', 'The origin is at home or in an office, and connects to the edges through a tunnel.'))),
  tunnelField,
  presets,
  h('details', h('summary', 'More options'), h('div', { class: 'fields' }, field('Name', name, 'Used in commands and the API. It cannot be changed later.'), field('Certificate', tls))));

  return [
    band(h('span', h('a', { href: '#/sites', class: 'up', 'aria-label': 'All sites' }, icon('back')), 'New site'), 'Next come its DNS records and its certificate. You can change the settings at any time.'),
    h('div', { class: 'wrap lifted' }, create),
  ];
}

// DNS: where a visitor is sent and why, the countries of each edge, and the records to create.

import * as api from '../api.js';
import { asSentence, band, coded, count, h, ms, press, put, say, state, table, td, toast } from '../ui.js';

const RECORDS = { in_place: ['good', 'in place'], missing: ['warn', 'add now'], wait: ['wait', 'wait'], unknown: ['off', 'lookup failed'] };
const EDGES = { serving: ['good', 'serving'], spent: ['warn', 'allowance used up'], draining: ['off', 'draining'], starting: ['wait', 'starting'], down: ['bad', 'down'] };
/** Number of countries that an edge lists before "more". */
const COUNTRIES_SHOWN = 12;
const SETUP = '[dns]\nzone = "cdn.example.com"\nname_servers = ["fra.example.com", "nyc.example.com"]';

const regions = new Intl.DisplayNames('en', { type: 'region' });
const country = (code) => (/^[A-Z]{2}$/.test(code) ? regions.of(code) : code);
const edgeLink = (id) => h('a', { href: `#/edges/${encodeURIComponent(id)}` }, id);
const value = (record) => (record.type.startsWith('A') ? record.value : `${record.value}.`);

export default async function dns({ signal, again }) {
  const status = await api.ask('GET', '/v1/dns', { signal });
  if (!status.zone) {
    return [band('DNS', 'Send each visitor to the nearest healthy edge.'), h('div', { class: 'wrap lifted' }, h('div', { class: 'card' },
      h('p', coded('No zone is configured. Set `listen.dns = ":53"` on two to four edges, and give each a host name. Then add this to the configuration of the control plane, and restart it:')),
      h('pre', SETUP)))];
  }
  return [
    band('DNS', `Edges serve ${status.zone}, and send each visitor to the nearest healthy one.`),
    lookup(signal),
    status.problems.length > 0 && h('section', { class: 'wrap' }, h('div', { class: 'card' }, h('header', h('h2', 'Problems')),
      status.problems.map((text) => h('p', { class: 'advice' }, coded(text))))),
    records(status.records, again),
    status.steering && edges(status.steering.edges),
  ];
}

function lookup(signal) {
  const input = h('input', { type: 'text', id: 'client', spellcheck: 'false', autocomplete: 'off', autocapitalize: 'off', required: true, placeholder: 'A visitor’s IP address' });
  const found = h('div');
  async function ask(event) {
    event.preventDefault();
    try {
      put(found, explanation(await api.ask('GET', api.query('/v1/dns/explain', { client: input.value.trim() }), { signal })));
    } catch (error) {
      if (signal.aborted) return;
      put(found, h('section', { class: 'wrap' }, h('div', { class: 'card' }, h('h2', coded(asSentence(error.message))))));
    }
    say(found.querySelector('h2').textContent);
  }
  const form = h('form', { class: 'card ask', onsubmit: ask },
    h('label', { for: 'client', class: 'unseen' }, 'IP address'), input, h('button', { type: 'submit', class: 'button' }, 'Find its edge'));
  return [h('div', { class: 'wrap lifted' }, form), found];
}

function explanation({ client, city, country: code, edges: chosen, why, candidates }) {
  const place = [city, code && country(code)].filter(Boolean).join(', ');
  const row = (edge) => h('tr', td('Edge', '', edgeLink(edge.id)), td('State', '', state(...EDGES[edge.state])),
    td('Distance', '', edge.distance_km === null ? 'unknown' : `${count(edge.distance_km)} km`),
    td('Measured round trip', '', edge.measured_ms === null ? 'not measured' : ms(edge.measured_ms)));
  return h('section', { class: 'wrap' }, h('div', { class: 'card' },
    h('header', h('h2', `${client}${place && ` (${place})`} goes to ${chosen.join(' and ')}`)),
    why.map((reason) => h('p', asSentence(reason))),
    table('', ['Edge', 'State', 'Distance', 'Measured round trip'], candidates.map(row))));
}

function records(all, again) {
  async function copy() {
    try {
      await navigator.clipboard.writeText(all.map((record) => `${record.name}. ${record.type} ${value(record)}\n`).join(''));
      toast('Records copied');
    } catch {
      toast('Copying needs HTTPS. Select the records instead.');
    }
  }
  const row = (record) => h('tr', td('Name', 'long', h('code', `${record.name}.`)), td('Type', '', record.type), td('Value', 'long', h('code', value(record))),
    td('State', '', state(...RECORDS[record.state]), record.note && h('small', ` ${record.note}`)));
  return h('section', { class: 'wrap' }, h('div', { class: 'card' },
    h('header', { class: 'apart' }, h('h2', 'Records to create, in this order'), h('p', { class: 'row' }, press('quiet', 'Copy', copy), press('quiet', 'Check again', again))),
    table('', ['Name', 'Type', 'Value', 'State'], all.map(row))));
}

function edges(all) {
  const row = (edge) => h('tr', td('Edge', '', edgeLink(edge.id)),
    td('State', '', state(...EDGES[edge.state]), edge.shed_percent > 0 && h('small', ` sheds ${edge.shed_percent} %`)),
    td('Addresses', '', edge.addresses.map((address) => h('div', h('code', address), edge.down.includes(address) && ' down'))),
    td('Countries', 'long', countries(edge.countries)));
  return h('section', { class: 'wrap' }, h('div', { class: 'card' }, h('header', h('h2', 'Countries by edge')),
    table('', ['Edge', 'State', 'Addresses', 'Countries'], all.map(row))));
}

/** Lists countries, largest first. A country that is split between edges has its share. */
function countries(shares) {
  const names = shares.map(({ country: code, share }) => `${country(code)}${share < 0.98 ? ` (${Math.round(share * 100)} %)` : ''}`);
  const rest = names.splice(COUNTRIES_SHOWN);
  return [names.join(', ') || 'none', rest.length > 0 && h('details', h('summary', `${rest.length} more`), rest.sort().join(', '))];
}

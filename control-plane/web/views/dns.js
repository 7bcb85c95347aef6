// DNS: where a visitor is sent and why, the countries of each edge, and the records to create.

import * as api from '../api.js';
import { copy } from '../forms.js';
import { asSentence, band, coded, count, h, ms, press, put, say, state, table, td } from '../ui.js';

const RECORDS = { in_place: ['good', 'in place'], missing: ['warn', 'add now'], wait: ['wait', 'wait'], unknown: ['off', 'lookup failed'] };
const EDGES = { serving: ['good', 'serving'], spent: ['warn', 'allowance used up'], draining: ['off', 'draining'], withheld: ['warn', 'withheld'], starting: ['wait', 'starting'], down: ['bad', 'down'] };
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
      h('h2', 'No zone is configured'), h('p', coded('Set `listen.dns = ":53"` on two to four edges, and give each a host name. Then add this to the configuration of the control plane, and reload it:')),
      h('pre', SETUP)))];
  }
  return [
    band('DNS', `Edges serve ${status.zone}, and send each visitor to the nearest healthy one.`),
    lookup(signal),
    status.problems.length > 0 && h('section', { class: 'wrap' }, h('div', { class: 'card' }, h('header', h('h2', 'Problems')),
      problemList(status.problems))),
    status.changes.length > 0 && changes(status.changes),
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
  const row = (edge) => h('tr', h('th', { scope: 'row' }, edgeLink(edge.id)), td('State', 'top', state(...EDGES[edge.state])),
    td('Distance', '', edge.distance_km === null ? 'unknown' : `${count(edge.distance_km)} km`),
    td('Measured round trip', 'value', edge.measured_ms === null ? 'not measured' : ms(edge.measured_ms)));
  return h('section', { class: 'wrap' }, h('div', { class: 'card' },
    h('header', h('h2', `${client}${place && ` (${place})`} goes to ${chosen.join(' and ')}`)),
    why.map((reason) => h('p', { class: 'reason' }, asSentence(reason))),
    table('cards', ['Edge', 'State', 'Distance', 'Measured round trip'], candidates.map(row))));
}

export const problemList = (problems) => h('ul', { class: 'warnings' }, problems.map((text) => h('li', state('warn', h('span', coded(asSentence(text)))))));

/** Formats records as lines of a zone file. */
export const zoneFile = (all) => all.map((record) => `${record.name}. ${record.type} ${value(record)}\n`).join('');

/** Lets a domain name wrap after its dots. An address stays on one line. */
const wrappable = (text) => h('code', text.endsWith('.') ? text.split(/(?<=\.)/).flatMap((label) => [label, h('wbr')]) : text);

/** A table of records, with their states if they were checked. */
export function recordTable(all) {
  const isChecked = all.some((record) => record.state);
  const row = (record) => h('tr', h('th', { scope: 'row' }, wrappable(`${record.name}.`)), td('Type', '', record.type), td('Value', 'then', wrappable(value(record))),
    isChecked && td('State', 'top', state(...RECORDS[record.state]), record.note && h('small', { class: 'less' }, record.note)),
    record.note && h('td', { class: 'narrow then' }, h('small', asSentence(record.note))));
  return table('cards records', ['Name', 'Type', 'Value', ...(isChecked ? ['State'] : [])], all.map(row));
}

function records(all, again) {
  const list = recordTable(all);
  return h('section', { class: 'wrap' }, h('div', { class: 'card' },
    h('header', { class: 'apart' }, h('h2', 'Records to create, in this order'), h('p', { class: 'row' }, copy('quiet', 'Copy', zoneFile(all), list), press('quiet', 'Check again', again))), list));
}

function changes(all) {
  const values = (list) => (list.length ? list.map((text) => h('div', h('code', text))) : 'none');
  const row = (change) => h('tr', h('th', { scope: 'row' }, wrappable(`${change.name}.`)), td('Type', '', change.type),
    td('Now', 'long then', values(change.now)), td('After the move', 'long then', values(change.after)));
  return h('section', { class: 'wrap' }, h('div', { class: 'card' }, h('header', h('h2', 'Records that change when the domain moves')),
    table('cards', ['Name', 'Type', 'Now', 'After the move'], all.map(row))));
}

function edges(all) {
  const row = (edge) => h('tr', h('th', { scope: 'row' }, edgeLink(edge.id)),
    td('State', 'top firm', state(...EDGES[edge.state]), edge.shed_percent > 0 && h('small', ` sheds ${edge.shed_percent} %`)),
    td('Addresses', 'then', edge.addresses.map((address) => h('div', h('code', address), edge.down.includes(address) && ' down'))),
    td('Countries', 'long then', countries(edge.countries)));
  return h('section', { class: 'wrap' }, h('div', { class: 'card' }, h('header', h('h2', 'Countries by edge')),
    table('cards', ['Edge', 'State', 'Addresses', 'Countries'], all.map(row))));
}

/** Lists countries, largest first. A country that is split between edges has its share. */
function countries(shares) {
  const names = shares.map(({ country: code, share }) => `${country(code)}${share < 0.98 ? ` (${Math.round(share * 100)} %)` : ''}`);
  const rest = names.splice(COUNTRIES_SHOWN);
  return [names.join(', ') || 'none', rest.length > 0 && h('details', h('summary', `${rest.length} more`), rest.sort().join(', '))];
}

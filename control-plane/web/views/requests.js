// Recent requests of all edges: who was refused and by which rule, what is slow, and why something is not cached. The
// route's query is the API's filter, so every state has a link.

import * as api from '../api.js';
import { isAdmin, perhaps, sites } from '../api-sites.js';
import { field, input, select } from '../forms.js';
import { asSentence, band, clock, coded, count, h, ms, percent, plural, press, put, say, sitePage, state, table, td } from '../ui.js';

const QUESTIONS = {
  Newest: {}, Refused: { status: '4xx' }, Failed: { status: '5xx' }, 'Not cached': { cache: 'uncached', by: 'path' },
  Slow: { by: 'path', slowest: 'true' }, Clients: { by: 'agent' },
};
const GROUPS = { '': 'Nothing', site: 'Site', status: 'Status', rule: 'Access rule', cache: 'Cache result', path: 'Path', agent: 'Agent', address: 'Address', country: 'Country' };
const RESULTS = { '': 'Any', uncached: 'Not cached', hit: 'Hit', stale: 'Stale', revalidated: 'Revalidated', miss: 'Miss', collapsed: 'Collapsed', pass: 'Pass', error: 'Error of the edge', aborted: 'Aborted' };
const TEXTS = { address: ['Address', '203.0.113.7'], path: ['URL contains', '/login'], agent: ['Agent contains', 'Firefox'], status: ['Status', '403 or 5xx'], rule: ['Access rule', '2'], country: ['Country', 'FR'] };
const BROWSERS = ['Chrome', 'Edge', 'Firefox', 'Opera', 'Safari'];
const ROWS = 100;

const link = (filter) => api.query('#/requests', filter);

export default async function requests({ query, signal }) {
  const filter = Object.fromEntries(query);
  const names = api.me.role === 'purge' ? api.me.sites : (await perhaps(sites(), [])).map((site) => site.name);
  const found = h('div', { class: 'found' });

  async function ask() {
    found.classList.add('is-waiting');
    try {
      put(found, result(await api.requests({ limit: ROWS, ...filter }, signal), filter));
    } catch (error) {
      if (signal.aborted) return;
      if (![400, 404].includes(error.status)) throw error;
      put(found, h('section', { class: 'wrap none' }, h('h2', 'This filter is invalid'), h('p', [error.field, error.message].filter(Boolean).join(': '))));
    } finally {
      found.classList.remove('is-waiting');
    }
    say(found.querySelector('h2')?.textContent ?? '');
  }
  await ask();

  function apply(event) {
    event.preventDefault();
    const next = link({ ...filter, ...Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()])) });
    if (location.hash === next) ask(); else location.hash = next;
  }
  const choose = (label, name, options) => {
    const control = select(name, options, filter[name] ?? '');
    control.addEventListener('change', apply);
    return field(label, control);
  };
  const text = (name) => field(TEXTS[name][0], input(name, TEXTS[name][1], { value: filter[name] ?? '' }));
  const isAsked = (preset) => ['status', 'cache', 'by', 'slowest'].every((key) => filter[key] === preset[key]);
  const { site, address, path, agent, country } = filter;
  const form = h('form', { class: 'card request-filters', onsubmit: apply },
    h('div', { class: 'apart' },
      h('div', { class: 'choice', role: 'group', 'aria-label': 'Show' }, Object.entries(QUESTIONS).map(([name, preset]) => press(null, name, () => {
        location.hash = link({ site, address, path, agent, country, ...preset });
      }, { 'aria-pressed': String(isAsked(preset)) }))),
      h('p', { class: 'row' }, query.size > 0 && h('a', { href: '#/requests' }, 'Clear'), h('button', { type: 'submit', class: 'quiet' }, 'Refresh'))),
    h('div', { class: 'fields' }, text('address'), isAdmin() && text('path'), choose('Site', 'site', { '': 'All', ...Object.fromEntries(names.map((name) => [name, name])) }), choose('Group by', 'by', GROUPS)),
    h('details', { open: Boolean(agent || country || filter.rule) }, h('summary', 'More filters'),
      h('div', { class: 'fields' }, ['agent', 'status', 'rule', 'country'].map(text), choose('Cache result', 'cache', RESULTS))));

  return [band('Requests', `A sample of the last day, from every edge.${isAdmin() ? '' : ' Only an admin token shows paths.'}`), h('div', { class: 'wrap lifted' }, form), found];
}

function result({ requests: total, rows, rules, unanswered }, filter) {
  const missing = unanswered.map(({ node, why }) => h('p', state('warn', `The requests of ${node} are missing: ${why}.`)));
  if (!rows.length) return h('section', { class: 'wrap none' }, h('h2', 'No recent request matches'), h('p', 'Edges keep their samples in memory, so a restart empties them.'), missing);
  const drawn = filter.by
    ? table('cards requests', [GROUPS[filter.by], ['Requests', 'n'], ['Share', 'n'], ['Wait', 'n'], 'Usual result', 'Actions'], rows.map((row) => groupRow(row, total, rules, filter)))
    : table('cards requests', ['Request', 'Client', 'Edge', ['Wait', 'n'], 'Result', 'Actions'], rows.map(requestRow));
  return h('section', { class: 'wrap' }, h('header', { class: 'head is-result' }, h('h2', plural(total, 'request')), h('p', 'On a busy edge, counts are estimates.')),
    missing, h('div', { class: 'card flush' }, drawn));
}

const requestRow = ({ last }) => h('tr',
  h('th', { scope: 'row', class: 'subject' }, h('code', `${last.method} ${withoutScheme(last.url)}`), h('small', `${clock(last.at_ms)} UTC`)),
  td('Client', 'who', h('span', { title: last.agent }, last.client), h('small', [last.address, last.country].filter(Boolean).join(', '))),
  td('Edge', 'firm', last.node), td('Wait', 'n', ms(last.wait_ms)), outcome(last), actions(last, ''));

function groupRow({ group, requests: n, wait_ms: wait, last }, total, rules, filter) {
  const exact = filter.by === 'rule' && rules.find((one) => one.site === last.site && one.rule === last.rule);
  const members = { ...filter, by: '', ...(filter.by === 'rule' ? { site: last.site, rule: last.rule } : { [filter.by]: group }) };
  const name = filter.by === 'agent' ? last.client : group;
  return h('tr',
    h('th', { scope: 'row', class: 'subject' }, group && (isAdmin() || filter.by !== 'path') ? h('a', { href: link(members) }, name) : group || 'None',
      filter.by === 'agent' && h('small', group), exact && h('small', `Exactly ${count(exact.refused)} refused since the site last changed`)),
    td('Requests', 'n', count(n)), td('Share', 'n', percent(n / total, 0)), td('Wait', 'n', ms(Math.round(wait / n))), outcome(last), actions(last, filter.by));
}

const withoutScheme = (url) => url.replace(/^\w+:\/\//, '');

function outcome({ status, cache, rule, reason }) {
  const kind = status >= 500 ? 'bad' : status >= 400 ? 'warn' : 'good';
  return h('td', { class: 'then' }, state(kind, h('b', `${status}, ${rule ? `access rule ${rule}` : RESULTS[cache].toLowerCase()}`)), reason && h('small', coded(asSentence(reason))));
}

/** Links to the explanation of a request, and to a rule for requests like it. */
function actions(request, by) {
  const { url, method, address, agent, cookies, headers, site, rule } = request;
  const explain = new URLSearchParams({ url, method, ...(address && { client: address }) });
  // The sample has no values, and the names are enough for most rules.
  const sent = [agent && `User-Agent: ${agent}`, cookies.length > 0 && `Cookie: ${cookies.map((name) => `${name}=`).join('; ')}`, headers.includes('authorization') && 'Authorization: hidden'];
  for (const header of sent.filter(Boolean)) explain.append('header', header);
  // A login has no exceptions.
  const condition = isAdmin() && request.status !== 401 && conditionOf(request, by);
  const change = { tab: 'editor', ...(rule ? { rule, time: request.at_ms } : { action: 'deny' }), ...condition };
  return h('td', { class: 'does' }, h('p', { class: 'row' }, isAdmin() && h('a', { class: 'quiet', href: `#/explain?${explain}` }, 'Explain'),
    condition && h('a', { class: 'quiet', href: api.query(sitePage(site), change) }, rule ? 'Allow' : 'Block')));
}

/** Returns the condition of an access rule for a row, or nothing if the row is not about a kind of request. */
function conditionOf({ url, address, prefix, agent, client, country }, by) {
  const path = withoutScheme(url).match(/\/[^?]*/)?.[0] ?? '/';
  const byAgent = agent && !BROWSERS.includes(client) && /^\w[\w.-]{2,}$/.test(client) && { agents: client };
  const byAddress = address && { addresses: prefix ? `${address}/${prefix}` : address };
  return { '': byAddress || byAgent, address: byAddress, agent: byAgent, country: country && { countries: country }, path: { paths: `${path.replace(/[*:$]/g, (sign) => `%${sign.charCodeAt(0).toString(16)}`)}$` } }[by];
}
